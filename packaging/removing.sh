# shellcheck shell=sh
# Before a removal. VMs run on; the node's file, its state and the replicas stay.
if [ -d /run/systemd/system ]; then
  systemctl stop landfall-notify.service landfall.service landfall-vms.service || true
fi
systemctl --quiet --no-reload disable landfall.service || true

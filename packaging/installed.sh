# shellcheck shell=sh
# After an installation or upgrade. Only what runs is restarted, and never landfall-guests: that would shut the VMs down.
systemd-sysusers landfall.conf
systemd-tmpfiles --create landfall.conf || true
/usr/share/landfall/label || echo "landfall: could not set the SELinux contexts of Landfall's files; run /usr/share/landfall/label"
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || true
  systemctl try-restart landfall-vms.service landfall.service landfall-notify.service || true
fi

# shellcheck shell=sh
# Before a removal. VMs run on; the node's file, its state and the replicas stay.
if [ -d /run/systemd/system ]; then
  systemctl stop landfall-notify.service landfall.service landfall-vms.service || true
fi
# Unpinning ends the kernel's recording of volumes.
rm -rf /sys/fs/bpf/landfall
systemctl --quiet --no-reload disable landfall.service || true
# firewalld rejects its whole configuration if a zone or policy names a service that has no file.
if [ ! -e /etc/firewalld/services/landfall.xml ] &&
  grep -Eqs "<service +name=[\"']landfall[\"']" /etc/firewalld/zones/*.xml /etc/firewalld/policies/*.xml; then
  if mkdir -p /etc/firewalld/services && cp /usr/lib/firewalld/services/landfall.xml /etc/firewalld/services/; then
    echo "landfall: firewalld still uses the service landfall, so it was copied to /etc/firewalld/services. Its ports stay open."
  fi
  echo "landfall: remove the service from each zone with 'firewall-cmd --permanent --zone ZONE --remove-service landfall'."
fi

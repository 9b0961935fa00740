# shellcheck shell=sh
# After a purge, which deletes nothing of the node's: whoever tidies up by hand must know what is there.
rm -rf /var/lib/landfall-notify
if [ -d /var/lib/landfall ]; then
  echo "landfall: /var/lib/landfall was kept. It holds replicas, and may hold the disks of running VMs: those that were"
  echo "landfall: failed over to this host. Check that no VM uses it before you delete it."
fi
if [ -e /etc/libvirt/hooks/qemu.d/landfall ]; then
  echo "landfall: /etc/libvirt/hooks/qemu.d/landfall was kept. It stops libvirt from starting VMs that the other site runs."
fi

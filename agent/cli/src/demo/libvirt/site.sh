#!/bin/sh
# site.sh FOLDER: runs in a network namespace of its own, with the bridge that joins the hosts. Its standard input
# ends with the demo or test, however that ends. Then whatever runs on its hosts is killed, and the folder removed.
set -eu
ip link set lo up
ip link add lan type bridge
ip link set lan up
ip addr add 10.77.0.254/24 dev lan
: >"$1/ready"
echo ready
exec >/dev/null
cat

# By the mount that host.sh makes: libvirtd gives QEMU neither its environment nor its process group, and the number of a
# namespace that has ended goes to the next new one, whoever makes it.
mark=" - tmpfs landfall-site-$$ "
if grep -qF "$mark" /proc/self/mountinfo; then exit 1; fi
while left=$(grep -lsF "$mark" /proc/[0-9]*/mountinfo | cut -d/ -f3) && [ -n "$left" ]; do
  for process in $left; do kill -9 "$process" 2>/dev/null || true; done
done
rm -rf "$1"

#!/bin/sh
# site.sh FOLDER: runs in a network namespace of its own, with the bridge that joins the hosts. Its standard input
# ends with the demo or test, however that ends. Then whatever runs in the mount namespaces that FOLDER/spaces names is killed, and
# the folder removed.
set -eu
ip link set lo up
ip link add lan type bridge
ip link set lan up
ip addr add 10.77.0.254/24 dev lan
: >"$1/spaces"
echo ready
exec >/dev/null
cat

# By the namespace: libvirtd gives QEMU neither its environment nor its process group. Whole names are compared, and this
# process's own namespace is never meant.
own=$(readlink /proc/self/ns/mnt)
inside() {
  find /proc/[0-9]*/ns/mnt -maxdepth 0 -printf '%l %p\n' 2>/dev/null |
    awk -v own="$own" 'NR == FNR { spaces[$1]; next } $1 in spaces && $1 != own { split($2, path, "/"); print path[3] }' \
      "$1/spaces" -
}
while left=$(inside "$1") && [ -n "$left" ]; do
  kill -9 $left 2>/dev/null || true
done
rm -rf "$1"

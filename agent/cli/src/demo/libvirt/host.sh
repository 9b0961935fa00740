#!/bin/sh
# host.sh FOLDER NAME NUMBER LAN CAPABILITIES USER: makes the namespaces in which it runs a hypervisor host and holds them until
# it is killed. FOLDER/NAME gets what libvirt keeps, LAN is the process of site.sh. QEMU runs as USER.
set -eu
site=$1 name=$2 number=$3 lan=$4 capabilities=$5 user=$6
folder=$site/$name
mount --make-rprivate /
for part in mark run etc lib cache log; do mkdir -p "$folder/$part"; done
# site.sh finds the processes of its hosts by this.
mount -t tmpfs "landfall-site-$lan" "$folder/mark"
mkdir -p "$capabilities"

# libvirt migrates no VM to a host with the same UUID.
printf 'host_uuid="00000000-0000-4000-8000-%012d"\nauth_unix_rw="none"\n' "$number" >"$folder/etc/libvirtd.conf"
# Neither control groups nor a namespace for each guest: both may be missing here. The filtered capability has libvirt ask
# each new QEMU some 1,400 questions about its processor: 1.3 s of every start. Unless libvirt knows that the hosts share
# the site's folder, the source of a migration takes the VM's files away from QEMU's user.
cat >"$folder/etc/qemu.conf" <<END
user="$user"
group="$user"
security_driver="none"
namespaces=[]
cgroup_controllers=[]
stdio_handler="file"
capability_filters=["cpu-unavailable-features"]
shared_filesystems=["$site"]
migration_address="10.77.0.$number"
migration_host="10.77.0.$number"
END
[ "$user" != root ] || printf 'dynamic_ownership=0\nremember_owner=0\n' >>"$folder/etc/qemu.conf"

# Where a package has not made a folder, it is made in memory over the one that should have it.
in_memory() {
  mkdir -p "$folder/memory$1"
  mount -t tmpfs tmpfs "$folder/memory$1"
  mkdir "$folder/memory$1/new" "$folder/memory$1/work"
  mount -t overlay -o "lowerdir=$1,upperdir=$folder/memory$1/new,workdir=$folder/memory$1/work" overlay "$1"
}

mount --bind "$folder/run" /run
for pair in etc:/etc/libvirt lib:/var/lib/libvirt cache:/var/cache/libvirt log:/var/log/libvirt; do
  own=$folder/${pair%%:*} libvirts=${pair#*:}
  [ -d "$libvirts" ] || { in_memory "${libvirts%/*}" && mkdir "$libvirts"; }
  mount --bind "$own" "$libvirts"
done
# libvirtd starts only where its user is, whom Debian 12 and Ubuntu make with the package that also starts services.
for pair in 'passwd libvirt-qemu:x:64055:64055::/:/usr/sbin/nologin' 'group libvirt-qemu:x:64055:'; do
  file=${pair%% *}
  if ! grep -q '^libvirt-qemu:' "/etc/$file"; then
    { cat "/etc/$file" && echo "${pair#* }"; } >"$folder/$file"
    mount --bind "$folder/$file" "/etc/$file"
  fi
done
# With the interfaces of this network namespace.
mount -t sysfs sysfs /sys
# The write maps of volumes need these two, as systemd mounts them. Without root, the host goes without.
{ mount -t bpf bpf /sys/fs/bpf && mount -t tracefs tracefs /sys/kernel/tracing; } 2>/dev/null || :
# What QEMU can do is asked once for all hosts: that takes seconds.
mkdir -p /var/cache/libvirt/qemu/capabilities
mount --bind "$capabilities" /var/cache/libvirt/qemu/capabilities

# Guests run without KVM. A file that nobody may write says so to root, too; without any, libvirt asks QEMU at each start.
if [ -e /dev/kvm ]; then
  : >"$folder/no-kvm"
  mount --bind "$folder/no-kvm" /dev/kvm
  mount -o remount,bind,ro /dev/kvm
fi

hostname "$name"
ip link set lo up
# Without an address of its own a bridge takes the lowest of its ports', and the host is cut off when a guest changes that.
ip link add br0 address "$(printf '02:77:00:00:00:%02x' "$number")" type bridge
ip link add up0 type veth peer name "$name" netns "$lan"
ip link set up0 master br0 up
ip link set br0 up
ip addr add "10.77.0.$number/24" dev br0
nsenter --target "$lan" --net ip link set "$name" master lan up

: >"$folder/ready"
exec sleep infinity

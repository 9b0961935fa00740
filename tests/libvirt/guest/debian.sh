#!/usr/bin/env bash
# debian.sh FOLDER: makes a Debian guest without cloud-init: FOLDER/kernel, initrd and disk.qcow2. Each adapter has another
# manager: eth0 ifupdown, eth1 systemd-networkd through netplan, eth2 NetworkManager, eth3 ifupdown's DHCP client.
# Booted into database.target, it starts no network, and commits a numbered row each second and one at its shutdown.
set -euo pipefail
PATH="$PATH:/usr/sbin:/sbin"
mkdir -p "$1"
folder=$(realpath "$1") root=$(realpath "$1")/system
packages=systemd-sysv,udev,dbus,kmod,linux-image-cloud-amd64,qemu-guest-agent,iproute2,busybox
packages+=,ifupdown,isc-dhcp-client,netplan.io,network-manager,sqlite3
rm -rf --one-file-system "$root"
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
unshare --mount mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io --include="$packages" bookworm "$root" "$mirror"
cd "$root"

put() { install -Dm"${2:-644}" /dev/stdin "$1"; }
echo '/dev/vda / ext4 defaults 0 0' | put etc/fstab
printf 'search example.com\nnameserver 192.168.10.53\n' | put etc/resolv.conf
echo 'timeout 5;' >>etc/dhcp/dhclient.conf
put etc/network/interfaces <<END
auto eth0
iface eth0 inet static
  address 192.168.10.14/29
  gateway 192.168.10.9
  metric 10
iface eth0 inet6 static
  address fd00:10::14/64
  gateway fd00:10::1
  dad-attempts 0
allow-hotplug eth3
iface eth3 inet dhcp
END
put etc/netplan/10-eth1.yaml 600 <<END
network:
  version: 2
  renderer: networkd
  ethernets:
    eth1:
      mtu: 1400
      addresses: [192.168.10.22/29, "fd00:10:0:1::22/64"]
      routes: [{to: default, via: 192.168.10.17, metric: 20}, {to: default, via: "fd00:10:0:1::1", metric: 2000}]
END
put etc/NetworkManager/system-connections/eth2.nmconnection 600 <<END
[connection]
id=eth2
type=ethernet
interface-name=eth2
[ipv4]
method=manual
address1=192.168.10.30/29,192.168.10.25
[ipv6]
method=manual
address1=fd00:10:0:2::30/64,fd00:10:0:2::1
END
printf '[main]\ndns=none\n[keyfile]\nunmanaged-devices=except:interface-name:eth2\n' | put etc/NetworkManager/conf.d/eth2.conf
echo Maintenance | put index.html
printf '[Service]\nExecStart=/bin/busybox httpd -f -h /\n' | put etc/systemd/system/web.service
ln -s ../web.service etc/systemd/system/multi-user.target.wants/
rm -f etc/systemd/system/timers.target.wants/*

put usr/bin/sql 755 <<'END'
#!/bin/sh
exec sqlite3 -cmd '.timeout 60000' /var/lib/entries.db "$@"
END
chroot . sql 'CREATE TABLE entries (number INTEGER PRIMARY KEY, boot TEXT, is_last INTEGER)'
put usr/bin/commit-rows 755 <<'END'
#!/bin/bash
boot=$(</proc/sys/kernel/random/boot_id)
row() { echo "INSERT INTO entries VALUES (NULL, '$boot', $1);"; }
# One process for all rows: starting a program is slow without KVM.
exec > >(sql)
trap 'ends=yes' TERM
until [[ $ends ]]; do row 0 && sleep 1; done
row 1
exec >&-
wait $!
END
printf '[Service]\nExecStart=/usr/bin/commit-rows\nKillMode=mixed\n' | put etc/systemd/system/rows.service
printf '[Unit]\nWants=basic.target rows.service dbus.service systemd-logind.service\nAllowIsolate=yes\n' | put etc/systemd/system/database.target

mv boot/vmlinuz-* "$folder/kernel"
mv boot/initrd.img-* "$folder/initrd"
mkfs.ext4 -q -F -d . "$folder/disk.raw" 1G
cd "$folder"
qemu-img convert -O qcow2 disk.raw disk.new
rm -rf --one-file-system disk.raw "$root"
mv disk.new disk.qcow2

#!/usr/bin/env bash
# packages.sh SYSTEM GUEST WORK: installs the .deb at one site and the .rpm at the other, runs a Linux guest, and does to them
# what happens in a year. PROGRAM is what is packed, GUEST has a kernel and busybox. Run it under `unshare --mount --net`.
set -Eeuo pipefail
system=$1 guest=$2 work=$3 top=$(realpath "$(dirname "$0")/../..")
# shellcheck source=tests/operations/box.sh
. "$top/tests/operations/box.sh"
trap remove_boxes EXIT
trap 'echo "FAILED in line $LINENO: $BASH_COMMAND"; for name in "${!first[@]}"; do at $name journalctl -n 25 --no-pager; done' ERR
step() { echo "== $SECONDS s: $*"; }
says() { [[ $("${@:2}" 2>&1 | tee "$work/said" || true) =~ $1 ]] || ! cat "$work/said"; }
field() { grep -o "\"$1\":\"[^\"]*" | head -n 1 | cut -d'"' -f4; }
qemu() { at "$1" pgrep -f ^qemu-system; }
newest() { at "$1" landfall vm list -o json | field last_point_at; }
is_newer() { [[ $(newest "$1") > $2 ]]; }
goes_on() { eventually is_newer "$1" "$(date -u +%FT%T.999Z)"; }

for release in 1 2; do RELEASE=$release OUT=$work/share/$release "$top/packaging/build"; done
make_guest "$guest"
boot p1 1
boot r1 2
for name in p1 r1; do cp -r "$work"/share/{1,2,kernel,initrd} "$work/$name/opt"; done

step "installing"
at p1 sh -c 'apt-get -qq -y --no-install-recommends install /opt/1/*.deb'
at r1 sh -c 'rpm -i --nodeps /opt/1/*.rpm'
for name in p1 r1; do
  at $name landfall config new
  printf '[testing]\ninterval_ms = 2000\n' >>"$work/$name/etc/landfall/landfall.toml"
  at $name systemctl enable --now landfall
  at $name landfall cluster init --name "Site-$name" --cap "$name-cap.example.com" >/dev/null
  at $name landfall settings set replication_enabled=true >/dev/null
done
at p1 landfall peer accept --wait "$(at r1 landfall peer invite -o json | field code)"
at r1 landfall authorization add p1-cap.example.com --trusted
at p1 landfall authorization add r1-cap.example.com --trusted

step "a guest is protected"
vm=$work/p1/var/lib/landfall/vms/web
mkdir "$vm" && truncate -s 16M "$vm/disk.raw"
cat >"$vm/vm.toml" <<'END'
uuid = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0aa"
name = "web"
command = ["qemu-system-x86_64", "-nodefaults", "-display", "none", "-m", "192", "-kernel", "/opt/kernel", "-initrd", "/opt/initrd",
  "-append", "console=ttyS0 quiet", "-serial", "file:/opt/console", "-drive", "file=disk.raw,format=raw,if=virtio",
  "-qmp", "unix:qmp,server,wait=off"]
[[disk]]
target = "vda"
path = "disk.raw"
END
count() { head -c 16 "$vm/disk.raw" | tr -cd 0-9; }
counts_past() { (($(count) + 0 > $1)); }
eventually counts_past 0
at p1 landfall vm enable web --to r1-cap.example.com --frequency 30 --wait >/dev/null
process=$(qemu p1)
says 'machine.slice/landfall-vm-' at p1 cat "/proc/$process/cgroup"
eventually says 'leader p1, worst RPO' at p1 systemctl status landfall
says '^web$' at p1 bash -c '. /usr/share/bash-completion/completions/landfall
  COMP_WORDS=(landfall vm show w) COMP_CWORD=3; _landfall_with_names landfall w show; echo "${COMPREPLY[@]}"'
says 'skip.-verify' zcat "$work/p1/usr/share/man/man1/landfall-failover-unplanned.1.gz"
says 'do not have permission' at p1 setpriv --reuid nobody --regid nogroup --clear-groups landfall vm list
says replicating at p1 setpriv --reuid nobody --regid nogroup --groups landfall landfall vm list

survives() {
  step "$1"
  at p1 sh -ec "$1"
  goes_on r1
  [[ $(qemu p1) == "$process" ]]
}
survives 'systemctl restart landfall landfall-vms'
survives 'systemctl kill --signal KILL landfall landfall-vms'
survives 'dpkg -i /opt/2/*.deb'
at p1 mkdir -p /etc/firewalld/zones
at p1 sh -c 'cat >/etc/firewalld/zones/public.xml' <<<'<zone><service name="landfall"/></zone>'
survives 'dpkg --purge landfall >/opt/purge; ! pgrep -x landfall && dpkg -i /opt/2/*.deb && systemctl enable --now landfall'
says 'disks of running VMs' cat "$work/p1/opt/purge"
at p1 cmp /usr/lib/firewalld/services/landfall.xml /etc/firewalld/services/landfall.xml
[[ -z ${LANDFALL_LONG:-} ]] || survives 'systemctl kill --signal STOP landfall'
at r1 sh -c 'rpm -U --nodeps /opt/2/*.rpm'
goes_on r1
eventually says 'LANDFALL OK' at r1 landfall check

step "the host shuts down: its guest is asked first, and starts again with it"
at p1 systemctl poweroff || true
until_off p1
says 'Power down' cat "$work/p1/opt/console"
last=$(count)
boot p1 1
eventually counts_past "$last"
at p1 landfall vm stop --all
says 'Power down' cat "$work/p1/opt/console"
at p1 landfall vm start web
goes_on r1

step "the night, as docs/failover-one-vm.md has it"
printf '#!/bin/sh\ncat >>/opt/notices\n' | install /dev/stdin "$work/r1/etc/landfall/notify"
at r1 landfall settings set notify_after=2s >/dev/null
cut_power p1
eventually says 'landfall failover unplanned web --wait' cat "$work/r1/opt/notices"
says 'site p1-cap.example.com is unreachable; check' at r1 journalctl --unit landfall --priority warning
at r1 script -qec 'landfall status' /dev/null </dev/null
at r1 script -qec 'landfall failover unplanned web --wait' /dev/null <<<web
process=$(qemu r1)
at r1 sh -c 'rpm -e landfall >/opt/purge && ! pgrep -x landfall && rpm -i --nodeps /opt/2/*.rpm && systemctl enable --now landfall'
says 'disks of running VMs' cat "$work/r1/opt/purge"
[[ $(qemu r1) == "$process" ]]

step "the way home"
eventually at r1 landfall failover complete web
boot p1 1
eventually says branch at p1 landfall status
at r1 landfall failover resolve web --keep here --yes --wait
at r1 landfall failover reverse web --wait
eventually says replicating at r1 landfall vm list
at r1 landfall failover planned web --yes --wait
says 'Power down' cat "$work/r1/opt/console"
at p1 landfall failover reverse web --wait
goes_on r1
[[ -n $(qemu p1) && -z $(qemu r1 || true) ]]
step "done"

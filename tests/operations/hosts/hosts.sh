# Two emulated hosts with their own kernels, p1 and r1, for the stories in this folder. For bash, in a network namespace of the
# caller's own, with the arguments IMAGE-FOLDER WORK-FOLDER PACKAGE and with $security set to apparmor or selinux.
# shellcheck shell=bash disable=SC2154

image=$(realpath "$1") work=$(realpath "$2") package=$(realpath "$3")
declare -A number=([p1]=1 [r1]=2) process=() cpu_options=()
logins=$(mktemp -d)
faketime=$(dpkg --listfiles libfaketime | grep libfaketimeMT)
ip link set lo up

say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }
# One login for all commands, which ends with its host: each login costs an emulated processor seconds.
on() {
  ssh -F none -i "$image/key" -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR \
    -o ControlMaster=auto -o ControlPersist=yes -o "ControlPath=$logins/$1" \
    -o ConnectTimeout=20 -p "220${number[$1]}" root@127.0.0.1 "${@:2}"
}
until_ok() {
  local end=$((SECONDS + 1200))
  until "$@" >"$work/last" 2>&1 </dev/null; do
    ((SECONDS < end)) || { cat "$work/last" && say "never: $*" && exit 1; }
    sleep 3
  done
}
both() {
  "$1" p1 &
  local first=$!
  "$1" r1
  wait "$first"
}
power_on() {
  local n=${number[$1]} options="security=$security"
  [[ $security != selinux ]] || options+=" selinux=1 enforcing=1"
  [[ -e $work/$1.qcow2 ]] || qemu-img create -q -f qcow2 -F raw -b "$image/root.raw" "$work/$1.qcow2"
  # Raw: LVM flushes nothing, and a killed QEMU would lose the tables of a qcow2 file with the whole volume group.
  truncate -s 1G "$work/$1-lvm.raw"
  # An old processor, and a kernel without hardening, are emulated faster.
  options+=" mitigations=off init_on_alloc=0 randomize_kstack_offset=off"
  # An emulated host needs half a minute to start a VM. It meets Landfall's deadlines because its clocks run at a quarter of
  # their speed. Both hosts need the same speed, or the connections between them time out.
  LD_PRELOAD=$faketime FAKETIME='+0 x0.25' qemu-system-x86_64 -nodefaults -display none -machine q35 -cpu "Nehalem${cpu_options[$1]:-}" \
    -m 2048 -device virtio-rng-pci \
    -uuid "00000000-0000-4000-8000-00000000000$n" -serial "file:$work/$1.console" -kernel "$image/kernel" -initrd "$image/initrd" \
    -append "root=/dev/vda rw console=ttyS0 quiet systemd.hostname=$1 $options" \
    -drive "if=virtio,cache=unsafe,file=$work/$1.qcow2" -drive "if=virtio,cache=unsafe,format=raw,file=$work/$1-lvm.raw" \
    -nic "socket,model=virtio-net-pci,mac=52:54:00:00:00:0$n,localaddr=127.0.0.1:221$n,udp=127.0.0.1:221$((3 - n))" \
    -nic "user,model=virtio-net-pci,mac=52:54:00:00:00:09,restrict=on,hostfwd=tcp:127.0.0.1:220$n-:22" &
  process[$1]=$!
}
power_cut() {
  kill -KILL "${process[$1]}"
  wait "${process[$1]}" || true
  rm -f /dev/shm/*faketime_*_"${process[$1]}"
}
finish() {
  local status=$? host
  for host in "${!process[@]}"; do
    ((status == 0)) || tail -n 20 "$work/$host.console" || true
    ((status == 0)) || on "$host" 'landfall doctor; journalctl -n 60 -u landfall -u landfall-vms; journalctl -n 20 -u libvirtd; dmesg | grep -i denied | tail' || true
    power_cut "$host" 2>/dev/null || true
  done
  rm -rf "$logins"
}
trap finish EXIT
trap 'say "failed in line $LINENO of ${BASH_SOURCE##*/}"' ERR

is_up() { until_ok on "$1" virsh uri; }
prepare() {
  on "$1" "echo 127.0.1.1 $1 >>/etc/hosts"
  # Debian's policy does not let libvirt give a VM a /dev of its own, so that no VM would start, with Landfall or without.
  [[ $security != selinux ]] || on "$1" 'echo "namespaces = []" >>/etc/libvirt/qemu.conf && systemctl restart libvirtd'
  # Nor does it let QEMU emulate a processor.
  [[ $security != selinux ]] || on "$1" setsebool -P virt_use_execmem on
}
install_landfall() {
  on "$1" 'cat >landfall.deb' <"$package"
  on "$1" 'dpkg -i landfall.deb >/dev/null && landfall config new >/dev/null && systemctl enable --quiet --now landfall'
}
set_up_hosts() {
  power_on p1
  power_on r1
  both is_up
  case $security in
    selinux) [[ $(on p1 getenforce) == Enforcing ]] ;;
    *) on p1 aa-enabled >/dev/null ;;
  esac
  both prepare
  both install_landfall
}
pair_sites() {
  until_ok on p1 landfall cluster init --name Home --cap home.example.com
  until_ok on r1 landfall cluster init --name Away --cap away.example.com
  until_ok on p1 landfall peer accept "$(on r1 landfall peer invite --authorize 2>/dev/null)" --authorize
}

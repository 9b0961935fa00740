# Two paired sites of one box each: the hosts `home` and `away`, with the libvirt of their systems and Landfall's package. For the
# tests in this folder, with their arguments SYSTEMS HOME AWAY WORK, under `unshare --mount --net`. PROGRAM is what is packed.
# shellcheck shell=bash

systems=$(realpath "$1") work=$(realpath "$4") top=$(realpath "$(dirname "$0")/../../..")
declare -A system_of=([home]=$2 [away]=$3) number=([home]=1 [away]=2)
images=/var/lib/libvirt/images
# shellcheck source=tests/operations/box.sh
. "$top/tests/operations/box.sh"

say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }
fail() { echo "$*" >&2 && return 1; }

finish() {
  local status=$? host
  for host in "${!first[@]}"; do
    ((status == 0)) || at "$host" sh -c 'landfall doctor; journalctl -n 25 -u "landfall*"; journalctl -n 20 -u "*virt*"; tail -n 4 /var/log/libvirt/qemu/*.log' | cat || true
  done
  remove_boxes 2>/dev/null
}
trap finish EXIT
trap 'say "failed in line $LINENO of ${BASH_SOURCE##*/}, called from line ${BASH_LINENO[*]}" >&2' ERR

power_on() {
  local name=${system_of[$1]}
  system=$systems/${name%-modular}
  [[ $name != *-modular ]] || system=$systems/$name:$system
  boot "$1" "${number[$1]}"
}

# is_json HOST FILTER WORDS...: succeeds if jq's FILTER is true for the output of that command of Landfall.
is_json() { at "$1" landfall "${@:3}" -o json | at "$1" jq -e "$2"; }

# set_up_host NAME [WORDS]: WORDS are the arguments of `landfall cluster`, which by default creates a site.
set_up_host() {
  mkdir -p "$work/$1.new/etc"
  echo "127.0.0.1 localhost $1" >"$work/$1.new/etc/hosts"
  # The only change to libvirt's configuration: a box has no controllers to hand on.
  mkdir "$work/$1.new/etc/libvirt"
  echo 'cgroup_controllers = []' | cat "$systems/${system_of[$1]%-modular}/etc/libvirt/qemu.conf" - >"$work/$1.new/etc/libvirt/qemu.conf"
  power_on "$1"
  cp "$work"/share/*.deb "$work/$1/opt/landfall.deb"
  at "$1" bash -e >"$work/last" 2>&1 <<END || ! cat "$work/last"
virsh net-define /dev/stdin <<<'<network><name>lan</name><bridge name="virbr1"/></network>'
virsh 'net-autostart lan; net-start lan'
virsh 'pool-define-as default dir --target $images; pool-autostart default; pool-start default'
dpkg -i /opt/landfall.deb
landfall config new
printf '[testing]\ninterval_ms = 3000\n' >>/etc/landfall/landfall.toml
systemctl enable --quiet --now landfall
landfall cluster ${2:-init --name ${1^} --cap $1.example.com}
END
  say "$1 is ${system_of[$1]}: $(at "$1" virsh version --daemon | sed -n 's/^Running against daemon:/libvirt/p; s/^Running hypervisor: //p' | xargs)"
}

set_up_sites() {
  OUT=$work/share "$top/packaging/build" >/dev/null
  set_up_host home
  set_up_host away
  at home landfall peer accept "$(at away landfall peer invite --authorize 2>/dev/null)" --authorize --wait >/dev/null
}

# define NAME OPTIONS...: defines a VM at home with that system's virt-install.
define() {
  at home virt-install --quiet --name "$1" --virt-type qemu --import --noreboot --noautoconsole --check all=off "${@:2}"
}

libtpms_version() { at "$1" dpkg-query --show --showformat '${source:Upstream-Version}' libtpms0 | cut -d. -f1,2; }

# libtpms cannot read the state that a later release has created.
can_move_tpm() { dpkg --compare-versions "$(libtpms_version home)" le "$(libtpms_version away)"; }

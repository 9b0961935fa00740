#!/usr/bin/env bash
# tutorial.sh IMAGE GUEST WORK: types the tutorial's commands on two hosts with libvirt, and compares what they print with the page.
# IMAGE is the disk of hosts/image, GUEST has a kernel and busybox, and PROGRAM is what is packed. Run it under `unshare --mount --net`.
set -Eeuo pipefail
image=$1 guest=$2 work=$3 top=$(realpath "$(dirname "$0")/../..")
system=$work/system
mkdir "$system" && mount -o loop,ro,noload "$image" "$system"
# shellcheck source=tests/operations/box.sh
. "$top/tests/operations/box.sh"
trap remove_boxes EXIT
trap 'echo "FAILED in line $LINENO"; for name in "${!first[@]}"; do at $name journalctl -n 25 --no-pager; done' ERR

OUT=$work/share "$top/packaging/build" >/dev/null
make_guest "$guest"

empty_host() {
  # A box has neither devices nor control groups to hand on.
  install -D /dev/stdin "$work/$1.new/etc/libvirt/qemu.conf" <<<$'security_driver="none"\nnamespaces=[]\ncgroup_controllers=[]'
  # The image waits for adapters that a box does not have.
  mkdir -p "$work/$1.new/etc/systemd/system" && ln -s /dev/null "$work/$1.new/etc/systemd/system/systemd-networkd-wait-online.service"
  echo "127.0.0.1 localhost $1" >"$work/$1.new/etc/hosts"
  boot "$1" "$2"
  cp "$work"/share/*.deb "$work/$1"
  eventually at "$1" virsh uri
}

start_web() {
  local images=/var/lib/libvirt/images
  cp "$work"/share/{kernel,initrd} "$work/p1$images"
  at p1 qemu-img create -q -f qcow2 $images/web.qcow2 1G
  cat >"$work/p1/web.xml" <<END
<domain type='qemu'><name>web</name><memory unit='MiB'>256</memory><features><acpi/></features>
<os><type arch='x86_64'>hvm</type><kernel>$images/kernel</kernel><initrd>$images/initrd</initrd><cmdline>quiet</cmdline></os>
<devices><disk type='file'><driver name='qemu' type='qcow2'/><source file='$images/web.qcow2'/><target dev='vda' bus='virtio'/></disk>
<channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel></devices></domain>
END
  at p1 sh -c 'virsh -q define /web.xml && virsh -q start web'
  eventually at p1 virsh domtime web
}

# Numbers, times, ids and codes differ from run to run, and lines wrap elsewhere then.
alike() {
  sed -E 's/\x1b\[[0-9;]*[a-zA-Z]//g; s/(landfall-pair-)[^.[:space:]]*/\1/' |
    sed -E 's/[[:alnum:]_:.-]*[0-9][[:alnum:]_:.-]*( (s|ms|min|B|KiB|MiB|GiB)\b)?/#/g' | tr -s '[:space:]' ' '
}

# Fails unless $1 is a whole line of what was printed.
has_line() {
  local row
  while IFS= read -r row; do
    [[ $(alike <<<"$row") != "$1 " ]] || return 0
  done <"$work/printed"
  return 1
}

# Runs $command at $host on a terminal. Fails unless it succeeds and prints every line of $shown.
prints_what_is_shown() {
  local printed line answer
  answer=$(printf '%s\n' "${shown[@]}" | sed -n 's/.*to continue: //p')
  at "$host" script -qec "stty cols 110; ${command/CODE/${code-}}" /dev/null <<<"$answer" >"$work/printed" || ! cat "$work/printed" || return
  cat "$work/printed"
  printed=$(alike <"$work/printed")
  for line in "${shown[@]}"; do
    line=$(alike <<<"${line/%continue: */continue:}")
    line=${line% } && [[ $printed == *"${line%...}"* ]] || ! echo "NOT PRINTED: $line" || return
    # An unreachable peer has the same line, with a remark at its end.
    [[ $line != 'peers '* ]] || has_line "$line" || ! echo "NOT A WHOLE LINE: $line" || return
  done
}

type_it() {
  [[ -n $command ]] || return 0
  echo "$host# $command"
  case $command in
    # These only show a state, which the reader waits for.
    'landfall status' | 'landfall vm list')
      eventually prints_what_is_shown
      cat "$work/last"
      ;;
    *) prints_what_is_shown ;;
  esac
  [[ $command != *'peer invite'* ]] || code=$(grep -oE '[[:graph:]]{60,}' "$work/printed")
  command='' typed=$((typed + 1))
}

empty_host p1 1
empty_host r1 2
start_web
command='' shown=() typed=0
while IFS= read -r -u 3 line; do
  case $line in
    [pr]'1# '*)
      type_it
      host=${line%%#*} command=${line#*# } shown=()
      ;;
    '```') type_it ;;
    '<!-- p1 loses its power -->') cut_power p1 ;;
    '<!-- p1 boots -->') boot p1 1 ;;
    *) shown+=("$line") ;;
  esac
done 3<"$top/docs/tutorial/two-hosts.md"
((typed > 10))
at p1 virsh domblklist web | grep -q /var/lib/libvirt/images/web.qcow2

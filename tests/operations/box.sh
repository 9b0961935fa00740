# Machines with systemd as their first process, each an overlay over the folder $system, with processes, mounts, control
# groups and a network of their own. For bash, in mount and network namespaces of the caller's own, with a folder $work.
# $system may list several folders with colons between them, the top layer first.
# shellcheck shell=bash disable=SC2154

groups=$(findmnt -nt cgroup2 -o TARGET | head -n 1)/${work##*/}
declare -A first outer
ip link add lan type bridge
ip link set lan up

# eventually COMMAND...: waits up to two minutes until it succeeds.
eventually() {
  local end=$((SECONDS + 120))
  until "$@" >"$work/last" 2>&1; do
    ((SECONDS < end)) || { echo "never succeeded: $*" && cat "$work/last" && return 1; }
    sleep 0.2
  done
}

# at NAME COMMAND...
at() {
  nsenter --target "${first[$1]}" --all --root --wd env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 "${@:2}"
}

become_systemd() {
  cd "$2" || exit
  mount -t proc proc proc
  # Read-only, or this systemd would configure the whole machine.
  mount --bind -o ro proc/sys proc/sys
  mount -t sysfs sysfs sys
  # The network's settings belong to the box, and libvirt changes them for its bridges.
  mount --bind sys/devices/virtual/net sys/devices/virtual/net
  mount -o remount,bind,ro sys
  mount --bind proc/sys/net proc/sys/net
  mount -o remount,bind,rw proc/sys/net
  mount -t cgroup2 cgroup2 sys/fs/cgroup
  for folder in run dev; do mount -t tmpfs -o mode=755 tmpfs $folder; done
  cat proc/sys/kernel/random/uuid >run/boot_id
  mount --bind run/boot_id proc/sys/kernel/random/boot_id
  mkdir -p dev/{pts,shm,net} .old
  cp -a --parents /dev/{null,zero,full,random,urandom,tty} .
  mknod -m 666 dev/net/tun c 10 200
  mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
  ln -s pts/ptmx dev/ptmx
  echo "$1" >etc/hostname
  pivot_root . .old
  cd / || exit
  umount -l /.old
  exec env -i container=other /lib/systemd/systemd
}

has_started() { first[$1]=$(pgrep -P "${outer[$1]}" -x systemd); }
has_booted() { [[ $(at "$1" systemctl is-system-running) =~ running|degraded ]]; }

# boot NAME NUMBER: its files are in $work/NAME and stay for the next boot; its address is 10.78.0.NUMBER.
boot() {
  mkdir -p "$work/$1"{,.new,.work} "$groups"
  mountpoint -q "$work/$1" || mount -t overlay -o "lowerdir=$system,upperdir=$work/$1.new,workdir=$work/$1.work" overlay "$work/$1"
  (
    echo $BASHPID >"$(mktemp -d "$groups/XXXX")/cgroup.procs"
    exec unshare --fork --kill-child --pid --mount --uts --ipc --cgroup --net \
      bash -ec "$(declare -f become_systemd); become_systemd \"\$@\"" boot "$1" "$work/$1" </dev/null >"$work/$1.log" 2>&1
  ) &
  outer[$1]=$!
  eventually has_started "$1"
  ip link add "box$!" master lan up type veth peer name eth0 netns "${first[$1]}"
  at "$1" sh -c "ip address add 10.78.0.$2/24 dev eth0 && ip link set eth0 up"
  eventually has_booted "$1"
}

# until_off NAME
until_off() {
  wait "${outer[$1]}" || true
  unset "first[$1]"
}

cut_power() {
  kill -9 "${first[$1]}"
  until_off "$1"
}

remove_boxes() {
  for name in "${!first[@]}"; do cut_power "$name"; done
  find "$groups" -depth -type d -delete
}

# make_guest PACKAGES [WRITER]: the kernel and the initrd of the demo's guest, in $work/share. $top is the repository.
# WRITER replaces the program that the guest runs once it has booted.
make_guest() {
  install -D "$top/agent/cli/src/demo/libvirt/init" "$work/share/root/init"
  install -D "${2:-$top/agent/cli/src/demo/libvirt/writer}" "$work/share/root/bin/writer"
  "$top/agent/cli/src/demo/libvirt/initrd.sh" "$1" "$work/share"
}

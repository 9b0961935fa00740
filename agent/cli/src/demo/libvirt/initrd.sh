#!/bin/sh
# initrd.sh SYSTEM WORK: makes WORK/kernel and WORK/initrd of a small Linux guest. SYSTEM is / or a folder of unpacked
# packages: it has a kernel, busybox, and perhaps QEMU's guest agent. WORK/root has the guest's init and bin/writer.
set -eu
system=$1 work=$2 root=$2/root

first() {
  for file; do [ ! -e "$file" ] || { echo "$file" && return; }; done
}

modules=
for kernel in $(cd "$system/boot" 2>/dev/null && ls -r vmlinuz-* 2>/dev/null); do
  modules=$(first "$system/lib/modules/${kernel#vmlinuz-}" "$system/usr/lib/modules/${kernel#vmlinuz-}")
  [ -z "$modules" ] || break
done
busybox=$(first "$system/bin/busybox" "$system/usr/bin/busybox" "$system/usr/sbin/busybox")
[ -n "$modules" ] || echo "there is no kernel with modules in ${system%/}/boot" >&2
[ -n "$busybox" ] || echo "there is no ${system%/}/bin/busybox" >&2
[ -n "$modules" ] && [ -n "$busybox" ] || exit 1
cp "$system/boot/$kernel" "$work/kernel"

# A program with its libraries.
take() {
  install -D "$1" "$root$2"
  for library in $(ldd "$1" 2>/dev/null | grep -o '/[^ ]*'); do install -D "$library" "$root$library"; done
}
take "$busybox" /bin/busybox
agent=$(first "$system/usr/sbin/qemu-ga")
[ -z "$agent" ] || take "$agent" /usr/sbin/qemu-ga

# A module, after those that it needs. One that is not there is built into the kernel.
mkdir -p "$root/modules"
: >"$root/modules/order"
module() (
  file=$(find "$modules/" -name "$(echo "$1" | sed 's/_/[-_]/g').ko*" | head -n 1) to=$root/modules/$1.ko
  [ -n "$file" ] && [ ! -e "$to" ] || exit 0
  case $file in
    *.xz) xz -dc "$file" ;;
    *.zst) zstd -dc "$file" ;;
    *.gz) gzip -dc "$file" ;;
    *) cat "$file" ;;
  esac >"$to"
  for need in $(LC_ALL=C grep -azm 1 '^depends=' "$to" | tr -d '\0' | cut -d= -f2 | tr ',-' ' _'); do module "$need"; done
  echo "$1.ko" >>"$root/modules/order"
)
for name in virtio_pci virtio_blk virtio_net virtio_console button evdev crc32c_generic ext4 vfat nls_cp437 nls_ascii \
  nls_utf8 nls_iso8859_1; do
  module $name
done

chmod +x "$root/init" "$root/bin/writer"
cd "$root"
find . | "$busybox" cpio -o -H newc >"$work/initrd" 2>/dev/null

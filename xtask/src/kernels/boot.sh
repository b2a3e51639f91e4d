#!/bin/bash
# Usage: boot.sh KERNEL_ROOT BINARY WORK_DIRECTORY [TEST...]
# Boots the kernel under QEMU, without a network, and runs guest.sh. The guest uses the host's /usr, read-only.
set -euo pipefail
kernel=$1 binary=$2 initramfs=$3/initramfs
shift 3
here=$(dirname "$0")

mkdir -p "$initramfs"/{dev,etc,modules,proc,sys,tmp,usr}
cp -r "$here/../accept/scripts" "$here/guest.sh" /bin/busybox "$initramfs"
install -m 755 "$here/init.sh" "$initramfs/init"
strip -o "$initramfs/polyfs" "$binary"
cp -a /etc/alternatives /etc/ld.so.cache "$initramfs/etc"
find "$kernel" \( -name 'virtio*.ko' -o -name '9p*.ko' -o -name netfs.ko -o -name fscache.ko -o -name fuse.ko \) \
  -exec cp -t "$initramfs/modules" {} +
cd "$initramfs"
ln -s usr/{bin,lib,lib64,sbin} .
find . | ./busybox cpio -o -H newc >../initramfs.cpio

accelerator=tcg
[ -w /dev/kvm ] && accelerator=kvm
exec qemu-system-x86_64 -accel "$accelerator" -cpu Westmere -smp 2 -m 3072 \
  -nodefaults -nic none -display none -serial stdio -no-reboot \
  -kernel "$kernel"/boot/vmlinuz-* -initrd ../initramfs.cpio \
  -append "console=ttyS0 quiet panic=-1 no_timer_check mitigations=off cryptomgr.notests -- $*" \
  -virtfs local,path=/usr,mount_tag=usr,security_model=none,readonly=on </dev/null

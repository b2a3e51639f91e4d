#!/bin/bash
# Usage: boot.sh KERNEL_ROOT BINARY POLYFS_JEPSEN WORK_DIRECTORY [TEST...]
# Starts a node, boots the kernel under QEMU and runs guest.sh. The guest uses the host's /usr, read-only.
# POLYFS_EXERCISE_OPTIONS has further options for the exerciser, such as "--seconds 30 --seed 7".
set -euo pipefail
# Namespaces keep the guest off the real network, and end the node with this script.
[ $$ = 1 ] || exec unshare --net --pid --mount-proc --kill-child bash "$0" "$@"
kernel=$1 binary=$2 jepsen=$3 data=$4/data initramfs=$4/initramfs
shift 4
here=$(dirname "$0")

# Only mounts depend on the kernel, and an emulated node would be too slow.
host=192.0.2.1
export POLYFS_NO_SECRET=1 POLYFS_WAYPOINT_STATE=/dev/null
busybox ip link set lo up
busybox ip address add "$host/32" dev lo
"$binary" waypoint --listen "$host:7790" &
"$binary" node --data "$data" --listen "$host:7791" --waypoint "$host:7790" &

mkdir -p "$initramfs"/{dev,etc,modules,proc,sys,tmp,usr}
cp -r "$here/../../../harness/acceptance/scripts" "$here/guest.sh" /bin/busybox "$initramfs"
install -m 755 "$here/init.sh" "$initramfs/init"
strip -o "$initramfs/polyfs" "$binary"
strip -o "$initramfs/polyfs-jepsen" "$jepsen"
echo "${POLYFS_EXERCISE_OPTIONS:-}" >"$initramfs/exercise-options"
cp -a /etc/alternatives /etc/ld.so.cache "$initramfs/etc"
cp "$kernel"/*.ko "$initramfs/modules"
cd "$initramfs"
ln -s usr/{bin,lib,lib64,sbin} .
find . | ./busybox cpio -o -H newc >../initramfs.cpio

accelerator=tcg
[ -w /dev/kvm ] && accelerator=kvm
qemu-system-x86_64 -accel "${POLYFS_QEMU_ACCEL:-$accelerator}" -cpu Westmere -smp $(($(nproc) > 2 ? 2 : 1)) -m 1536 \
  -nodefaults -nic user,model=virtio-net-pci,ipv6=off -display none -serial stdio -no-reboot \
  -kernel "$kernel/vmlinuz" -initrd ../initramfs.cpio \
  -append "console=ttyS0 quiet panic=-1 no_timer_check mitigations=off cryptomgr.notests -- $host:7790 $*" \
  -virtfs local,path=/usr,mount_tag=usr,security_model=none,readonly=on </dev/null

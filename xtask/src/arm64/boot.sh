#!/bin/bash
# Usage: boot.sh GUEST_ROOT NATIVE_BINARY ARM64_BINARY WORK_DIRECTORY [TEST...]
# Starts two nodes, and boots the arm64 kernel of GUEST_ROOT under QEMU. Its init.sh adds the third node and runs the tests.
set -euo pipefail
# Namespaces keep the guest off the real network, and end the nodes with this script.
[ $$ = 1 ] || exec unshare --net --pid --mount-proc --kill-child bash "$0" "$@"
root=$1 native=$2 foreign=$3 work=$4
shift 4
here=$(dirname "$0")

host=192.0.2.1
export POLYFS_NO_SECRET=1 POLYFS_WAYPOINT_STATE=/dev/null
busybox ip link set lo up
busybox ip address add "$host/32" dev lo
"$native" waypoint --listen "$host:7790" &
for port in 7791 7792; do
  "$native" node --data "$work/node$port" --listen "$host:$port" --waypoint "$host:7790" &
done

# The guest's root is the unpacked packages, in memory, with only the modules that it needs.
tree=$work/initramfs
cp -a "$root" "$tree"
rm -rf "${tree:?}"/{boot,usr/share/doc,usr/lib/linux-image-*}
find "$tree"/usr/lib/modules/*/kernel/drivers -type f ! -name 'virtio*' ! -name '*failover*' -delete
mkdir -p "$tree"/{dev,proc,sys,tmp,data}
cp -r "$here/../../../harness/acceptance/scripts" "$here/../kernels/guest.sh" "$tree"
install -m 755 "$here/init.sh" "$tree/init"
aarch64-linux-gnu-strip -o "$tree/polyfs" "$foreign"
(cd "$tree" && find . | busybox cpio -o -H newc >../initramfs.cpio)
truncate -s 8G "$work/disk"
mkfs.ext4 -q -b 4096 "$work/disk"

# The guest's node advertises a port of the host, which QEMU forwards. The network card's boot ROM is in
# a package that QEMU only recommends.
qemu-system-aarch64 -machine virt -cpu cortex-a76 -smp 2 -m 3072 -nodefaults -display none -serial stdio -no-reboot \
  -netdev "user,id=net,ipv6=off,hostfwd=tcp:$host:7793-:7793" -device virtio-net-pci,netdev=net,romfile= \
  -drive "file=$work/disk,format=raw,if=virtio" -kernel "$root"/boot/vmlinuz-* -initrd "$work/initramfs.cpio" \
  -append "console=ttyAMA0 quiet panic=-1 mitigations=off cryptomgr.notests -- $host $*" </dev/null

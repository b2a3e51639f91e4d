#!/busybox sh
# shellcheck shell=sh
# The guest's first process: mounts filesystems, runs the tests and powers off.
/busybox mount -t proc proc /proc
/busybox mount -t sysfs sysfs /sys
/busybox mount -t devtmpfs devtmpfs /dev
/busybox mount -t tmpfs tmpfs /tmp
/busybox mkdir -m 1777 /dev/shm
/busybox ln -s /proc/self/fd /dev/fd
/busybox ip link set lo up
# The dependency between virtio and virtio_ring differs by kernel, and not every kernel has every module.
for module in virtio_ring virtio virtio_ring virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci \
  failover net_failover virtio_net netfs fscache 9pnet 9pnet_virtio 9p fuse loop autofs4; do
  /busybox insmod "/modules/$module.ko" 2>/dev/null
done
# What fusermount3 needs to mount for a user.
/busybox chmod 666 /dev/fuse
/busybox ln -s /proc/self/mounts /etc/mtab
printf 'root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n' >/etc/passwd
# The fixed addresses of QEMU's user network.
/busybox ip link set eth0 up
/busybox ip address add 10.0.2.15/24 dev eth0
/busybox ip route add default via 10.0.2.2
/busybox mount -t 9p -o trans=virtio,ro,cache=loose,msize=512000 usr /usr
PATH=/usr/bin:/usr/sbin /usr/bin/bash /guest.sh "$@"
/busybox poweroff -nf

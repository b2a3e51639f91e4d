#!/bin/bash
# Usage: init.sh HOST [TEST...]
# The arm64 guest's first process: joins the host's cluster with a node on ext4, runs the mount tests and powers off.
export PATH=/usr/bin:/usr/sbin POLYFS_WAYPOINT=$1:7790 POLYFS_NO_SECRET=1

prepare() {
  mount -t proc proc /proc
  mount -t sysfs sysfs /sys
  mount -t devtmpfs devtmpfs /dev
  mount -t tmpfs tmpfs /tmp
  mkdir /dev/shm
  ln -s /proc/self/fd /dev/fd
  # No package was configured.
  ln -sf mawk /usr/bin/awk
  printf 'root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n' >/etc/passwd
  depmod
  modprobe -a virtio_pci virtio_blk virtio_net ext4 fuse autofs4
  # The fixed addresses of QEMU's user network.
  busybox ip link set lo up
  busybox ip link set eth0 up
  busybox ip address add 10.0.2.15/24 dev eth0
  busybox ip route add default via 10.0.2.2
  mount -t ext4 /dev/vda /data
}

await_health() {
  local check='import json, sys; s = json.load(sys.stdin); sys.exit(s["health"] != "ok" or len(s["nodes"]) != 3)'
  for _ in {1..100}; do
    ! { /polyfs status --json || true; } | python3 -c "$check" || return 0
    sleep 3
  done
  echo "FAILED: the cluster did not become healthy with three nodes"
  /polyfs status
  return 1
}

(
  set -euo pipefail
  prepare
  [ "$(python3 -c 'import mmap; print(mmap.PAGESIZE)')" = 16384 ]
  /polyfs node --data /data/node --listen 0.0.0.0:7793 --advertise "$1:7793" --join-only &
  await_health
  echo "passed: a node with 16 KiB pages joins ($SECONDS s)"
  bash /guest.sh "$POLYFS_WAYPOINT" "${@:2}"
  # The guest's replicas have taken the same writes as the host's.
  await_health
  /polyfs scrub
  /polyfs fsck
  [ "$(dmesg | grep -c 'Page cache invalidation failure')" = 0 ]
  echo "all arm64 tests passed"
)
busybox poweroff -nf

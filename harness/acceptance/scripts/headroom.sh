#!/bin/bash
# Usage: headroom.sh BINARY, in an empty directory. Prints the MiB that a full node leaves free on a disk of 1000.
set -Eeuo pipefail
polyfs=$1
export LC_ALL=C
node=
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
trap 'stop || true; umount disk || true' EXIT

soon() {
    local end=$((SECONDS + 90))
    until "$@"; do
        [ $SECONDS -lt $end ] || return 1
        sleep 0.2
    done
}
start() {
    "$polyfs" up m --data disk/data "$@" >>up.log 2>&1 &
    node=$!
    soon mountpoint -q m
}
stop() {
    local running=$node
    node=
    [ -z "$running" ] || { kill "$running" && wait "$running"; }
}
free_mib() { df -B1M --output=avail "$1" | tail -1 | tr -d ' '; }
store() { dd if=block of="m/$1" bs=1M conv=fsync status=none 2>said; }
is_full() { [ "$(free_mib m)" = 0 ]; }
has_space() { [ "$(free_mib m)" -ge 100 ]; }
warns() { "$polyfs" status >report && grep -q 'warning: node n1 has only' report; }

ip link set lo up
mkdir m disk
mount -t tmpfs -o size=1000m none disk
head -c 4M /dev/urandom >block

if "$polyfs" up m --data disk/data --headroom 60% 2>said; then exit 1; fi
grep -q 'lower --headroom' said
start
[ "$(du -cm disk/data/log-* | tail -1 | cut -f1)" -le 130 ]
offered=$(free_mib m)
if warns; then exit 1; fi

# Status warns while writes still succeed, and ENOSPC comes where df has promised it.
count=0
while [ $((count * 4)) -lt $((offered * 92 / 100)) ]; do store $((++count)); done
soon warns
rm m/{2..30}
soon has_space
if dd if=/dev/zero of=m/big bs=1M count=2000 conv=fsync status=none 2>said; then exit 1; fi
grep -q 'No space' said
[ $(((count - 29) * 4 + $(stat -c %s m/big) / 1048576)) -le $((offered + 140)) ]
soon is_full
left=$(free_mib disk)
[ "$left" -ge 50 ]
rm m/big
soon store 2
stop

# A node that starts far inside its headroom serves reads and deletes, but no writes until it is out.
start --headroom 400MiB
soon is_full
cmp block m/1
rm m/2
if store new; then exit 1; fi
grep -q 'No space' said
find m -type f ! -name 1 -delete
soon store new
cmp block m/1
"$polyfs" fsck >/dev/null
stop

# An upgrade on a crowded disk gets a smaller headroom instead of a full node. A restart does not lower it again.
rm disk/data/.headroom
start --headroom 0
stop
# The node keeps the space of deleted files for a while, so little may be free.
mount -o remount,size=1100m disk
fallocate -l $(($(free_mib disk) - 90))M disk/other
start
store upgraded
grep -q 'leaves only 4[0-9] MiB' up.log
stop
lowered=$(cat disk/data/.headroom)
fallocate -l 40M disk/more
start
cmp block m/upgraded
stop
[ "$(cat disk/data/.headroom)" -ge "$lowered" ]
echo "$left"

#!/bin/bash
# Usage: small_files.sh BINARY, in an empty directory. Prints the MiB that the database keeps after a full disk is emptied.
set -Eeuo pipefail
export LC_ALL=C
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR

soon() {
    local end=$((SECONDS + 120))
    until "$@"; do
        [ $SECONDS -lt $end ] || return 1
        sleep 0.2
    done
}
free_mib() { df -B1M --output=avail "$1" | tail -1 | tr -d ' '; }
has_space() { [ "$(free_mib m)" -ge 30 ]; }

ip link set lo up
mkdir m disk
mount -t tmpfs -o size=420m none disk
"$1" up m --data disk/data --headroom 0 >up.log 2>&1 &
node=$!
trap 'kill $node; wait' EXIT
soon mountpoint -q m
fallocate -l $(($(free_mib disk) - 48))M disk/other
mkdir m/small
if split -a 5 -b 4K /dev/urandom m/small/ 2>said; then exit 1; fi
grep -q 'No space' said
# The remaining files keep the database from being truncated.
find m/small -type f ! -name '*aa' -delete
soon has_space
dd if=/dev/urandom of=m/large bs=1M count=16 conv=fsync status=none
"$1" fsck >/dev/null
du -m disk/data/state.redb | cut -f1

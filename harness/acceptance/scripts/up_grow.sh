#!/bin/bash
# up_grow.sh POLYFS: two machines join `polyfs up --nodes 3`, and each gets a replica of every region.
set -eu
polyfs=$1 pids=()
export POLYFS_WAYPOINT=127.0.0.11 LC_ALL=C

soon() {
    local end=$((SECONDS + 120))
    until "$@"; do
        [ $SECONDS -lt $end ] || { echo "never: $*"; "$polyfs" status; tail up.log; exit 1; }
        sleep 0.2
    done
}
up() {
    : >up.out
    "$polyfs" up mnt --data first "$@" >up.out 2>up.log &
    pids+=($!)
    soon grep -q '^mounted' up.out
}
stop() {
    for pid in "${pids[@]}"; do kill "$pid" && wait "$pid"; done
    pids=()
}
is_spread() {
    "$polyfs" status --json | python3 -c '
import json, sys
status = json.load(sys.stdin)
counts = [it["replicas"] for it in status["nodes"] if not it["address"].startswith("127.0.0.11:")]
sys.exit(status["health"] != "ok" or bool(status["moves"]) or counts != [status["regions"]["meta"] + status["regions"]["data"] + 1] * 2)'
}
trap 'echo "failed: $BASH_COMMAND"' ERR
trap stop EXIT

mkdir mnt
head -c 3000000 /dev/urandom >original
up --nodes 3
cp original mnt/file
sync mnt/file
stop

up --nodes 3 --listen 127.0.0.11
for host in 12 13; do
    "$polyfs" node --data "host$host" --listen "127.0.0.$host" >"$host.log" 2>&1 &
    pids+=($!)
done
soon is_spread
stop
for host in 12 13; do
    "$polyfs" salvage --data "host$host" --to "rescued$host"
    cmp original "rescued$host/default/file"
done

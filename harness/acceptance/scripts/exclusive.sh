#!/bin/bash
# exclusive.sh POLYFS WAYPOINT: prints the seconds from a writer's freeze to its successor's mount.
set -eu
polyfs=$1
export POLYFS_WAYPOINT=$2 LC_ALL=C
declare -A keeper

volume() { "$polyfs" volume "$@"; }
fails() {
    local code=0
    "${@:3}" >said 2>&1 || code=$?
    if [ $code != "$1" ] || ! grep -q -- "$2" said; then
        echo "${*:3}: exit code $code"
        cat said
        exit 1
    fi
}
soon() {
    local end=$((SECONDS + 90))
    until "$@"; do
        [ $SECONDS -lt $end ] || { echo "never: $*"; tail ./*.log; exit 1; }
        sleep 0.2
    done
}
mount() {
    mkdir -p "$1"
    : >"$1.out"
    "$polyfs" mount "$@" --volume db >"$1.out" 2>"$1.log" &
    keeper[$1]=$!
    soon grep -q '^mounted' "$1.out"
}
unmount() { "$polyfs" umount "$1"; wait "${keeper[$1]}"; }
worker() { pgrep -P "${keeper[$1]}" -x polyfs-worker; }
shows() { volume show db --json | grep -q "$1"; }
save() { echo "$2" | dd of="$1" conv=fsync status=none; }
# Freezes the writer while a command runs. Another process holds its files, because closing them would block.
outage() {
    read -r -t 60 <>held
    kill -STOP "$(worker a)"
    "$@"
    kill -CONT "$(worker a)"
    echo >resumed
}
await_outage() { echo >held; read -r -t 120 <>resumed; }
clean_up() {
    for point in "${!keeper[@]}"; do
        pkill -CONT -P "${keeper[$point]}" || true
        "$polyfs" umount --lazy "$point" >/dev/null 2>&1 || true
    done
}
trap 'echo "failed: $BASH_COMMAND"' ERR
trap clean_up EXIT

fails 2 exclusive volume create db --exclusive=perhaps
volume create --exclusive db
volume create db --exclusive
fails 1 'different options' volume create db --exclusive=false
fails 1 'no volume other' volume show other
volume set db --exclusive=false
shows '"exclusive": false'

# Turning it on keeps the only writer.
mount a
mount b
fails 1 'several writable mounts, on 127' volume set db --exclusive
unmount b
volume set db --exclusive
shows '"writer": "127'
volume list | grep -q 'exclusive to 127'
fails 1 'mounted for writing on 127' "$polyfs" mount b --volume db --wait 1s

# Under a timeout too, the only mount keeps its session through an outage, and with it an unlinked file.
volume set db --timeout 30s
save a/file first
# A refused writer counts as waiting until the next renewal.
sleep 3
mkfifo held resumed
{
    flock 8
    rm a/unlinked
    await_outage
    echo kept | dd conv=fsync status=none >&9
    exec 9>&-
    echo first >&8
    await_outage
    dd if=/dev/null conv=fsync status=none >&8
    for point in a reader; do
        fails 1 'failed to get lock' flock --verbose --nonblock "$point/file" true
    done
    await_outage
    fails 1 'Input/output error' sh -c 'echo late | dd conv=fsync status=none >&8'
} 8<>a/file 9<>a/unlinked &
holder=$!
outage soon shows '"writer": null'

# Beside a reader the session ends, and the writer reclaims its lock.
soon shows '"writer": "127'
mount reader --read-only
outage soon shows '"writer": null'

# It loses a lock that the reader has taken and released meanwhile.
outage flock --shared reader/file true
wait "$holder"

# Readers are not affected.
"$polyfs" snapshot create db before
mount b --snapshot before
[ "$(cat reader/file b/file)" = $'first\nfirst' ]
unmount b
mkdir copy
"$polyfs" mirror db "$PWD/copy" --once --state-dir "$PWD/state"
cmp a/file copy/file
fails 1 'mounted for writing on 127' "$polyfs" mirror db "$PWD/copy" --two-way --once --state-dir "$PWD/state"
volume clone db@before twin --json | grep -q '"exclusive": true'

# The writer keeps its volume through a reload and a crash, and passes it on without --wait.
"$polyfs" reload a
kill -KILL "$(worker a)"
soon save a/file second
fails 1 'mounted for writing on 127' "$polyfs" mount b --volume db
unmount a
# The crashed worker's session has yet to expire.
mount a --wait 30s
unmount a
mount a

# A frozen writer is fenced, although it has been reloaded and its successor has gone.
"$polyfs" reload a
frozen=$(worker a)
echo stale >>a/file
kill -STOP "$frozen"
began=$SECONDS
mount b --wait 60s
takeover=$((SECONDS - began))
save b/file third
unmount b
kill -CONT "$frozen"
soon grep -q '^fenced' a.out
fails 1 'Permission denied' mkdir a/late

# So is the worker that follows a crash.
kill -KILL "$frozen"
soon grep -q 'a new worker serves' a.log
fails 1 'Permission denied' mkdir a/late
shows '"writer": null'
[ "$(ls reader) $(cat reader/file)" = 'file third' ]
unmount a || true
mount a
save a/file fourth
unmount a
unmount reader
echo "$takeover"

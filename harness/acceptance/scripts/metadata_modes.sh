#!/bin/bash
# metadata_modes.sh POLYFS ADDRESS: which volumes defer metadata, and when top suggests it.
set -eu
polyfs=$1 address=$2 up=
export POLYFS_WAYPOINT=$address LC_ALL=C

soon() {
    local end=$((SECONDS + 90))
    until "$@"; do
        [ $SECONDS -lt $end ] || { echo "never: $*"; tail up.log; exit 1; }
        sleep 0.2
    done
}
start() {
    : >up.out
    "$polyfs" up mnt --data data --listen "$address" "$@" >up.out 2>up.log &
    up=$!
    soon grep -q '^mounted' up.out
}
stop() {
    [ -z "$up" ] || { kill "$up"; wait "$up"; }
    up=
}
has() { "$polyfs" volume show "$2" --json | grep -q "\"metadata\": \"$1\""; }
creates() { "$polyfs" volume create "${@:2}" && has "$1" "$2"; }
suggests() { "$polyfs" top --once | grep -q 'volume set default --metadata deferred'; }
trap 'echo "failed: $BASH_COMMAND"' ERR
trap stop EXIT

mkdir mnt
start
has replicated default
stop
start --metadata deferred
has deferred default
stop
start
has deferred default
stop
start --metadata durable
has durable default

creates replicated plain
creates deferred exclusive --exclusive
creates durable careful --exclusive --metadata durable
creates durable careful --exclusive
"$polyfs" volume set plain --exclusive
has replicated plain
"$polyfs" volume clone exclusive shared --exclusive=false
has durable shared
"$polyfs" volume clone exclusive asked --exclusive=false --metadata deferred
has deferred asked
"$polyfs" volume set exclusive --exclusive=false
has durable exclusive

[ "$("$polyfs" settings get default_metadata)" = replicated ]
code=0
"$polyfs" settings set default_metadata fast || code=$?
[ $code = 2 ]
"$polyfs" settings set default_metadata deferred
creates deferred later
creates durable chosen --metadata durable
creates durable chosen
"$polyfs" settings set default_metadata durable
creates durable careful-by-default
"$polyfs" settings set default_metadata replicated
creates replicated early
"$polyfs" volume set later --metadata replicated
has replicated later
"$polyfs" volume set early --metadata durable
has durable early
has durable default

if suggests; then exit 1; fi
(cd mnt && seq 600 | xargs touch)
soon suggests
"$polyfs" volume set default --metadata deferred
if suggests; then exit 1; fi

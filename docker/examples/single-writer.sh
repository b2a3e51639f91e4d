#!/bin/bash
# single-writer.sh LOCK COMMAND...: a container's entrypoint that runs at most one COMMAND per lock file in the cluster.
#
# Swarm replaces the tasks of a host that is only partitioned, and they keep running there. Such a host loses its locks
# after 10 s. This script therefore ends its container once the lock file has been unwritable for 20 s, and after an
# unclean end the next instance waits out the difference.
set -eu
lock=$1
shift
trap 'exit 1' INT TERM
exec 9>>"$lock"
flock 9 &
wait $!
if [ "$(<"$lock")" = running ]; then
    echo "the previous instance did not stop cleanly; waiting 20 s"
    sleep 20
fi

# Overwriting works even on a full volume. An fsync of the locked descriptor fails if the lock was lost.
mark() {
    timeout -s KILL 20 sh -ec "echo $1 | dd of=\"\$0\" conv=notrunc,fsync status=none
        dd count=0 conv=fsync status=none >&9" "$lock"
}

mark running
env --default-signal "$@" 9>&- &
child=$!
trap 'kill -INT $child' INT
trap 'kill -TERM $child' TERM
while kill -0 $child 2>/dev/null; do
    mark running
    sleep 1
done
wait $child
mark stopped

#!/bin/sh
# Runs polyfs with this cluster's waypoints and secret. The agent overwrites this file.
self=$0
[ ! -L "$self" ] || self=$(readlink -f "$self")
dir=${self%/*}
export POLYFS_WAYPOINT='@WAYPOINTS@' POLYFS_SECRET_FILE="$dir/secret"
binary=$dir/runtime/bin/polyfs
if "$binary" --version >/dev/null 2>&1; then
    exec "$binary" "$@"
fi
# The host's C library is too old, or is not glibc: use the image's.
for loader in "$dir"/runtime/lib*/ld-*; do
    [ ! -x "$loader" ] || exec "$loader" --library-path "$dir/runtime/lib" "$binary" "$@"
done
exec "$binary" "$@"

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
if [ -f "$binary" ] && [ ! -x "$binary" ]; then
    # A container of the PolyFS image has its own copy.
    [ ! -e /etc/polyfs-runtime ] || exec /bin/polyfs "$@"
    echo "polyfs: $dir is mounted noexec; run this command in the container of this host's agent" >&2
    exit 1
fi
# The host's C library is too old, or is not glibc: use the image's.
for loader in "$dir"/runtime/lib*/ld-*; do
    [ ! -x "$loader" ] || exec "$loader" --library-path "$dir/runtime/lib" "$binary" "$@"
done
exec "$binary" "$@"

#!/bin/bash
# Usage: smoke-test.sh PACKAGES VERSION
# Tests this architecture's packages in the directory PACKAGES. The tarball, the image and the .deb mount one filesystem
# in turn, and each reads what the earlier ones wrote. Needs root, /dev/fuse and Docker.
# Use a disposable machine: this installs and purges the package polyfs, and replaces the image polyfs:latest.
set -Eeuo pipefail
if [ $# != 2 ]; then
    echo "usage: smoke-test.sh PACKAGES VERSION" >&2
    exit 2
fi
packages=$(realpath -e "$1")
version=$2
base=$packages/polyfs-$version-$(uname -m)-linux
work=$(mktemp -d)
container=polyfs-smoke-$$
server=

clean_up() {
    if [ -n "$server" ]; then
        cat "$work/up.log" >&2
        stop || true
    fi
    rm -rf --one-file-system "$work"
}
trap clean_up EXIT
trap 'echo "smoke-test.sh: line $LINENO failed: $BASH_COMMAND" >&2' ERR

# start COMMAND...: checks the version of the polyfs that COMMAND runs, and mounts the filesystem with it.
start() {
    local reported deadline=$((SECONDS + 120))
    reported=$("$@" --version | awk 'NR == 1 { print $2 }')
    [ "$reported" = "$version" ]
    : >"$work/up.log"
    "$@" up "$work/mount" --data "$work/data" >>"$work/up.log" 2>&1 &
    server=$!
    until grep -q ^mounted "$work/up.log"; do
        kill -0 "$server"
        [ $SECONDS -lt $deadline ]
        sleep 0.2
    done
}

stop() {
    kill -TERM "$server"
    wait "$server"
    server=
    [ -z "$(ls -A "$work/mount")" ]
}

mkdir "$work"/{mount,tarball}
tar -xzf "$base.tar.gz" -C "$work/tarball" --strip-components=1
start "$work/tarball/bin/polyfs"
cp "$base.tar.gz" "$work/mount/large"
echo tarball >"$work/mount/writers"
stop

docker load --input "$base-image.tar"
docker run --rm --network none --entrypoint ssh polyfs:latest -V
start docker run --rm --name "$container" --network none --volume "$work:$work" \
    --device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined polyfs:latest
docker exec "$container" sh -c 'read -r earlier <"$1" && echo "$earlier image" >"$1"' sh "$work/mount/writers"
stop

apt-get install -y --no-install-recommends "$packages/polyfs_${version}_$(dpkg --print-architecture).deb"
start /usr/bin/polyfs
cmp "$base.tar.gz" "$work/mount/large"
[ "$(cat "$work/mount/writers")" = "tarball image" ]
stop
dpkg --purge polyfs
echo "the tarball, the image and the .deb of $version passed"

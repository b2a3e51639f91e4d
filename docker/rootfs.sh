#!/bin/sh
# rootfs.sh BINARY DIRECTORY: assembles the image's files from a polyfs binary and this machine's shell and libraries.
set -eu
umask 022
mkdir -p "$2/bin" "$2/etc" "$2/lib" "$2/run" "$2/tmp"
strip -o "$2/bin/polyfs" "$1"
cp -L /bin/sh "$2/bin/sh"
cd "$2"
chmod 1777 tmp
ldd bin/polyfs bin/sh | while read -r name arrow path _; do
    case $name$arrow in
        /*) install -D "$name" ".$name" ;; # the dynamic loader
        *'=>') install "$path" "lib/$name" ;;
    esac
done
# The agent copies these files to the host, in this order. The checksum tells it when to upgrade.
files=$(find lib* bin/sh -type f | LC_ALL=C sort -r && echo bin/polyfs)
{
    echo "$files" | xargs cat | sha256sum | cut -c1-16
    echo "$files"
} >etc/polyfs-runtime

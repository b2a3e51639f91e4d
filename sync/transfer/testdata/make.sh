#!/bin/bash
# Writes the archives in this folder with GNU tar and bsdtar. Run it as root, on ext4.
set -euo pipefail
export LC_ALL=C.UTF-8
out=$(dirname "$(realpath "$0")")
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
long=$(printf 'n%.0s' {1..120})$'\xff'
echo text >"$long"
ln "$long" hard
ln -s "$long" link
chown 3000000:71 hard
setfacl -m u::rw,u:daemon:rwx,g::r,g:4242:r,o::- hard
chmod u+s hard
setfattr -n 'user.a=b%c d' -v 0x000aff hard
touch -d @1000000000.123456789 hard
mknod device c 259 70000
touch -d @-86400 device
# Five extents overflow the header of the old sparse format.
for block in 1 3 5 7 9; do echo $block | dd of=sparse bs=4096 seek=$block status=none; done
truncate -s 1M sparse

names=("$long" hard link device)
tar -b1 -cf "$out/gnu.tar" --format=gnu --sparse --hole-detection=raw "${names[@]}" sparse
for version in 0.0 0.1 1.0; do
    tar -b1 -cf "$out/pax-$version.tar" --format=posix --acls --xattrs --sparse-version=$version --hole-detection=raw "${names[@]}" sparse
done
bsdtar -b1 -cf "$out/libarchive.tar" --format=pax "${names[@]}" sparse
for program in gzip zstd pzstd xz bzip2; do
    {
        head -c 3000 "$out/gnu.tar" | $program -1 -c
        tail -c +3001 "$out/gnu.tar" | $program -1 -c
    } >"$out/gnu.tar.$program"
done

#!/usr/bin/env bash
# tar, rsync and cp reproduce a tree with its links, modes, times and sparse files.
set -euo pipefail

describe() { # Times to the microsecond.
    (cd "$1" && find . -type l -printf '%p %u %g %l\n' -o -printf '%p %m %u %g %T@ %n\n') | sed -E 's/(\.[0-9]{6})[0-9]*/\1/' | sort
}

mkdir source tar
cp -a /usr/share/doc/bash /usr/share/perl5 source/ 2>/dev/null || cp -a /usr/share/doc/b* source/
ln -s bash source/symlink
echo hard >source/link1
ln source/link1 source/link2
truncate -s 20M source/sparse
echo x | dd of=source/sparse bs=1 seek=9000000 conv=notrunc status=none
chmod 2751 source/bash

tar --format=posix -C source -cf - . | tar -C tar -xpf -
rsync -aHAX source/ rsync/
cp -a source cp
for copy in tar rsync cp; do
    diff -r --no-dereference source $copy
    diff <(describe source) <(describe $copy)
done
rsync -aHAXn --delete --itemize-changes source/ rsync/ >changes
if grep -v '^\.d' changes; then exit 1; fi

#!/bin/bash
# Usage: transfer.sh BINARY WAYPOINT, in an empty directory. Prints the number of entries in its tree.
set -Eeuo pipefail
polyfs=$1
export POLYFS_WAYPOINT=$2 LC_ALL=C.UTF-8
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
trap '{ "$polyfs" umount m || true; "$polyfs" umount dense || true; } >/dev/null 2>&1' EXIT

volume() { "$polyfs" volume "$@"; }
fails() {
    local code=0
    "${@:3}" >said 2>&1 || code=$?
    if [ $code != "$1" ] || ! grep -aq -- "$2" said; then
        echo "${*:3}: exit code $code: $(cat said)" >&2
        exit 1
    fi
}
# The live volumes whose names begin with $1, each with its state.
states() { volume list | awk -v name="$1" 'index($1, name) == 1 { print $2 }' | xargs; }
listing() (
    cd "$1"
    export LC_ALL=C
    find . -type d -printf '%p %m %U %G %T@\n' -o -printf '%p %y %m %U %G %T@ %s %n %l\n' | sort
    find . -type f -size -100M -print0 | sort -z | xargs -0 cksum
    find . -print0 | sort -z | xargs -0 getfattr -h -d -m '^(user|trusted|system|security.capability)' -e hex
    stat -c '%t:%T' null disk
    dd if=huge bs=1M skip=9000 count=1 status=none | cksum
    echo "holes: $(($(du -ck huge sparse | tail -1 | cut -f1) < 100))"
)
same() { diff -a expected <(listing "$1") >&2; }
# Imports a source, exports it to a directory, and compares.
round_trip() {
    volume import "$@" >/dev/null
    volume export "$1" "out-$1" >/dev/null
    same "out-$1"
}

mkdir m tree
(
    cd tree
    long=$(printf 'n%.0s' {1..200})
    mkdir -p "deep/$long/$long" shared many empty
    echo text >"deep/$long/$long/"$'\xff\n'
    ln "deep/$long/$long/"$'\xff\n' hard
    ln -s "deep/$long/$long" link
    touch many/{1..300}
    head -c 3000000 /dev/urandom >program
    echo head >sparse
    for block in 3 300 301 700; do echo $block | dd of=sparse bs=4096 seek=$block status=none; done
    truncate -s 5M sparse
    echo data | dd of=huge bs=1M seek=9000 status=none
    mknod null c 1 3
    mknod disk b 259 70000
    mkfifo fifo
    touch shared/without-acl
    chown -h 3000000:71 . program link shared
    chmod 6755 program
    chmod 3770 shared
    chmod 750 .
    setfacl -m u:daemon:rwx,g:4242:r hard
    setfacl -m u:70:rx,d:u:70:rwx shared
    setfattr -n user.binary -v 0x000a3dff program shared
    setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 program
    touch -d @-86400 fifo
    touch -h -d @1000000000.123456789 link hard shared .
)
listing tree >expected

round_trip directory tree
"$polyfs" mount m --volume directory --daemon --log-file "$PWD/mount.log" >/dev/null
same m
tar -C tree -cS --format=posix --acls --xattrs . | round_trip gnu - --metadata deferred
# bsdtar warns about the name that is not UTF-8.
bsdtar -C tree -cf bsd.tar --format=pax . 2>/dev/null
round_trip bsd bsd.tar
volume export directory ours.tar >/dev/null
round_trip ours ours.tar
mkdir by-gnu by-bsd
volume export directory | tar -C by-gnu -xp --acls --xattrs --xattrs-include='*' --warning=none
same by-gnu
bsdtar -C by-bsd -xpf ours.tar
# bsdtar leaves the attributes of the directory that it extracts into.
touch -r tree by-bsd
chown --reference=tree by-bsd
chmod --reference=tree by-bsd
same by-bsd
# BusyBox has no sparse files, and skips a pax header above 4 KiB.
mkdir by-busybox by-busybox-dense
if busybox tar -C by-busybox -xf ours.tar 2>busybox.log; then exit 1; fi
grep -aq 'is a sparse file' busybox.log
volume create dense >/dev/null
mkdir dense
"$polyfs" mount dense --volume dense --daemon --log-file "$PWD/dense.log" >/dev/null
long=$(printf 'n%.0s' {1..200})
echo text >"dense/$long"
setfattr -n user.large -v "$(printf 'v%.0s' {1..3900})" "dense/$long"
ln "dense/$long" "dense/$long-link"
volume export dense dense.tar >/dev/null
busybox tar -C by-busybox-dense -xf dense.tar 2>/dev/null
diff -r dense by-busybox-dense
for reader in tar bsdtar; do diff <(ls dense) <($reader -tf dense.tar | sed '1d; s|^\./||' | sort); done
"$polyfs" umount dense >/dev/null

# The first byte of the archive proves that the snapshot exists. The pipe then holds the export back.
"$polyfs" snapshot create directory before >/dev/null
volume export directory | {
    dd bs=1 count=1 status=none
    rm m/sparse
    echo changed >m/program
    cat
} >live.tar
cmp ours.tar live.tar
volume export directory@before | cmp ours.tar
"$polyfs" umount m >/dev/null

volume import options tree --uid 5 --mode 700 --size 1G --schedule daily:2 --json >said
grep -q '"size": 1000000000' said
volume export options out-options >/dev/null
[ "$(stat -c '%u %g %a' out-options)" = '5 71 700' ]
"$polyfs" snapshot schedule options --json | grep '"keep": 2' >/dev/null

# A mount point without its filesystem looks like this.
mkdir -p vacant/lost+found
fails 0 'warning: vacant has no files' volume import vacant vacant
tar -C vacant -c . | fails 0 'warning: standard input has no files' volume import no-files -
tar -C tree/many -c 1 | volume import one-file - >said 2>&1
if grep warning said >&2; then exit 1; fi

gzip -1c ours.tar >ours.tgz
round_trip gzip ours.tgz
fails 1 checksum volume import bad <(head -c -8 ours.tgz && printf wrongcrc)
tar -C tree/many -cf mac.tar --format=pax --mode=4755 \
    --pax-option=uid:=4294967295,SCHILY.xattr.com.apple.provenance:=x,SCHILY.xattr.user.kept:=x 1
fails 0 'warning: skipping the attribute com.apple.provenance' volume import mac mac.tar
volume export mac out-mac >/dev/null
[ "$(stat -c '%u %a' out-mac/1) $(getfattr --only-values -n user.kept out-mac/1)" = '0 755 x' ]

fails 1 'already exists' volume import directory tree
fails 1 'No such file' volume import bad missing
fails 1 'not empty' volume export directory tree
fails 1 'already exists' volume export directory ours.tar
fails 2 gzip volume export directory out.tar.gz
fails 1 'No space' volume export directory /dev/full
fails 1 truncated volume import bad <(head -c -1024 ours.tar)
fails 1 'quota exceeded' volume import bad tree --files 10
fails 1 'quota exceeded' volume import bad tree --size 1M
tar -C tree -cPf parent.tar --transform 's,^,../,' hard
fails 1 'contains `..' volume import bad parent.tar
tar -C tree -cf through.tar --transform 's,^hard,link/x,' link hard
fails 1 'symbolic links are not followed' volume import bad through.tar
[ -z "$(states bad)" ]

# An import that is stopped in the middle is not a ready volume, and can be repeated at once.
for signal in TERM KILL; do
    mkfifo pipe
    "$polyfs" volume import again - <pipe 2>/dev/null &
    exec 3>pipe
    head -c 1500000 ours.tar >&3
    [ "$(states again)" = creating ]
    kill -$signal $!
    if wait $! 2>/dev/null; then exit 1; fi
    exec 3>&-
    rm pipe
    [ $signal = KILL ] || [ -z "$(states again)" ]
done
fails 1 'no volume again' volume export again out-again
round_trip again ours.tar 2>/dev/null
[ "$(states again)" = ready ]
find tree -printf . | wc -c

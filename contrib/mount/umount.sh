#!/bin/sh
# Installed as /sbin/umount.fuse.polyfs, which umount(8) runs as `DIRECTORY [-flnrv] [-N NAMESPACE] [-t TYPE]`.
# The kernel does not wait for a FUSE filesystem's buffered writes when it unmounts, so this saves them first.
directory=$1
shift
PATH=$(dirname "$(readlink -f "$0")")/../bin:$PATH
save=yes
while getopts flnrvN:t: flag; do
    case $flag in f | l | N) save=no ;; *) ;; esac
done
if [ $save = yes ] && ! error=$(polyfs sync "$directory" 2>&1); then
    case $error in
    # ENOTCONN: a dead mount has nothing to save. EACCES: root cannot enter another user's private mount.
    *"(os error 107)"* | *"(os error 13)"*) ;;
    *)
        echo "$error" >&2
        echo "$directory is still mounted; try again, or detach it with umount --lazy" >&2
        exit 32
        ;;
    esac
fi
exec umount --internal-only "$@" -- "$directory"

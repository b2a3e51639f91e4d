#!/bin/sh
# Installed as /sbin/umount.fuse.polyfs and umount.fuseblk.polyfs, which umount(8) runs as
# `DIRECTORY [-flnrv] [-N NAMESPACE] [-t TYPE]`.
# umount(2) cannot fail for unsaved writes, and does not always wait for them, so this saves them first.
directory=$1
shift
PATH=$(dirname "$(readlink -f "$0")")/../bin:$PATH
save=yes
while getopts flnrvN:t: flag; do
    case $flag in f | l | N) save=no ;; *) ;; esac
done

# systemd does not retry at shutdown, and stops the network next. So the mount must end now, even if it is in use.
if [ $save = yes ] && grep -q '\.mount$' /proc/self/cgroup && [ "$(systemctl is-system-running)" = stopping ]; then
    polyfs systemd-helper stop "$directory" || exit 32
    findmnt --types fuse.polyfs,fuseblk.polyfs --mountpoint "$directory" >/dev/null || exit 0
fi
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
umount --internal-only "$@" -- "$directory" || exit
# systemd would take the guard below the volume for the volume.
if [ -d /run/systemd/system ] && [ "$(findmnt --noheadings --output SOURCE --mountpoint "$directory")" = polyfs-guard ]; then
    exec umount --internal-only --lazy -- "$directory"
fi

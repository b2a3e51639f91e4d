#!/usr/bin/env bash
# stress-ng and fio with verification, dbench, fs_mark, postmark and bonnie++. SECS sets the length of a stress-ng case.
# shellcheck source=xtask/suites/lib.sh
. "$(dirname "$0")/../lib.sh"

begin "$@"

check() { # check NAME COMMAND...
    is_selected "$1" || return 0
    local log=$out/$1.log status=0
    run_case "$1" 90 "${@:2}" || status=$?
    if ((status == 0)) && ! grep -aqE 'skipped: [1-9]|not implemented|stressor.*skipped' "$log"; then
        pass
    # stress-ng exits with 3 if it lacks resources, and with 4 if the system lacks a feature.
    elif ((status == 0)) || [[ $2 == stress-ng && $status == [34] ]]; then
        skip "$1 rc=$status $(grep -aiE -m 1 'skip|not implemented' "$log")"
    else
        fail "$1 rc=$status $(grep -aiE -m 1 'fail|error|mismatch|bad' "$log")"
    fi
    chmod -R u+rwx "$work/$1" 2>/dev/null
    rm -rf --one-file-system "${work:?}/$1" || fail "$1 left files that cannot be removed"
}

stressors=(access chattr chdir chmod chown copy-file dentry dir dirdeep dirmany dup dnotify fallocate fiemap file-ioctl filename
    flock fpunch fstat getdent hdd inotify io-uring iomix aio lease link locka lockf lockofd mknod mmap msync open readahead rename
    revio seek sendfile splice symlink sync-file touch utime verity xattr)
sizes=(--hdd-bytes 32m --iomix-bytes 32m --seek-size 16m --readahead-bytes 16m --fallocate-bytes 16m --copy-file-bytes 128m
    --sync-file-bytes 16m --revio-bytes 16m --mmap-bytes 8m)
for stressor in "${stressors[@]}"; do
    check "ng-$stressor" stress-ng "--$stressor" 2 -t "${SECS:-3}s" --verify --temp-path . --mmap-file "${sizes[@]}"
done
check dbench dbench -t 10 -c /usr/share/dbench/client.txt 4
check fs_mark fs_mark -d d -n 300 -s 4096 -t 2 -S 1
printf '%s\n' 'set location .' 'set number 400' 'set transactions 1500' 'set size 500 20000' 'set subdirectories 10' \
    'set seed 42' run quit >"$out/postmark.cfg"
check postmark postmark "$out/postmark.cfg"
fio=(fio --name=v --verify_fatal=1 --minimal)
check fio-psync "${fio[@]}" --size=48m --rw=randrw --bsrange=1k-64k --verify=crc32c --ioengine=psync --fsync=64
check fio-mmap "${fio[@]}" --size=32m --rw=randwrite --bs=4k --verify=crc32c --ioengine=mmap
check fio-direct-aio "${fio[@]}" --size=32m --rw=randwrite --bs=4k --verify=crc32c --ioengine=libaio --direct=1 --iodepth=16
check fio-jobs "${fio[@]}" --size=8m --rw=randrw --bs=8k --verify=md5 --ioengine=psync --numjobs=4 --fallocate=none
check bonnie bonnie++ -d . -s 64 -r 32 -n 2:4096:128:4 -u root -q
finish

#!/bin/bash
# Uses every snapshot command. Arguments: the binary, the waypoint and the secret's file. Leaves the clone `leaf`, whose
# origins are purged, and its expected content in the directory `expected`.
set -Eeuo pipefail
binary=$1
export POLYFS_WAYPOINT=$2 POLYFS_SECRET_FILE=$3 LC_ALL=C

polyfs() { "$binary" "$@"; }
attach() { mkdir -p "$1" && polyfs mount "$@" --daemon --log-file "$PWD/mount.log"; }
with_token() { (polyfs token create "$1" >volume.token && unset POLYFS_SECRET_FILE && attach "${@:2}" --token-file volume.token); }
# Runs a command, which must exit with code $1 and print the text $2.
gives() {
    local code=0
    "${@:3}" >output 2>&1 || code=$?
    if [ "$code" != "$1" ] || ! grep -q -- "$2" output; then
        echo "${*:3}: exit code $code, $(cat output)"
        exit 1
    fi
}
attributes() { find "$1" -mindepth 1 -printf '%P %y %m %U %n %T@ %l\n' | sort; }
is_original() { diff -r expected "$1" && attributes "$1" | diff original.txt -; }
edit() {
    echo "$2" | dd of="$1/big" bs=1 seek=1048574 conv=notrunc status=none
    echo "$2" | tee -a "$1/dir/small" >>"$1/big"
    rm "$1/gone"
}
trap 'echo "line $LINENO failed: $BASH_COMMAND"' ERR
trap 'for point in live old copy; do polyfs umount $point >/dev/null 2>&1 || true; done' EXIT

polyfs volume create db --schedule none --snapshot-limit 16KiB
gives 1 'different options' polyfs volume create db --snapshot-limit 1G
gives 2 'at least 8KiB' polyfs volume set db --snapshot-limit 24
gives 0 'no snapshots' polyfs snapshot list
gives 2 'snapshot name' polyfs snapshot create db ../one
gives 1 'no volume dbb' polyfs snapshot create dbb one
gives 1 'no snapshot one' attach old --volume db --snapshot one
gives 1 '"not_found"' polyfs volume clone db@one copy --json

mkdir -p expected/dir
head -c 4500000 /dev/urandom >expected/big
head -c 50000 /dev/urandom >expected/gone
echo small >expected/dir/small
ln expected/dir/small expected/hard
ln -s dir/small expected/soft
attributes expected >original.txt
with_token db live
cp -a expected/. live
gives 0 '"name": "one"' polyfs snapshot create db one --json
gives 1 'already exists' polyfs snapshot create db one
edit live origin
with_token db old --snapshot one
is_original old
gives 1 'Read-only' touch old/new
gives 1 'in use' polyfs snapshot remove db one

polyfs volume clone db copy --snapshot one
gives 1 'already exists' polyfs volume clone db copy
gives 0 '"clones": 1' polyfs snapshot list db --json
attach copy --volume copy
is_original copy
polyfs reload copy
polyfs reload old
edit copy clone
is_original old
[ "$(tail -qn1 live/hard copy/hard | xargs)" = 'origin clone' ]
polyfs volume clone copy leaf --schedule weekly:2
gives 0 '"every_seconds": 604800' polyfs snapshot schedule --json
rm -r copy/*

until [[ $(polyfs status) == *'volume db use '*'above their limit'* ]]; do sleep 0.5; done
gives 0 'snapshot limit: 953 MiB' polyfs volume set db --snapshot-limit 1G
gives 0 '"used_bytes": [1-9]' polyfs snapshot list db --json
gives 0 '"snapshot_limit": 16384' polyfs volume show leaf --json

gives 2 'INTERVAL:COUNT' polyfs snapshot schedule db hourly
polyfs volume set db --schedule daily:7
gives 1 'different options' polyfs volume create db --schedule daily:8
gives 1 'is mounted' polyfs snapshot restore db one
for point in live old copy; do polyfs umount $point; done
gives 0 'db.before-restore-2' polyfs snapshot restore db one
gives 0 '"keep": 7' polyfs snapshot schedule db --json
gives 0 'no schedule' polyfs snapshot schedule db.before-restore-2
gives 0 '"snapshot_limit": 1000000000' polyfs volume show db --json
gives 0 '"snapshot_limit": null' polyfs volume show db.before-restore-2 --json
polyfs snapshot remove db one
gives 1 'no snapshot one' polyfs snapshot remove db one
attach live --volume db
is_original live
polyfs umount live
polyfs fsck

for volume in db db.before-restore-2 copy; do polyfs volume remove $volume --now; done
while [[ $(polyfs volume list --all) == *purging* ]]; do sleep 0.2; done
edit expected clone
with_token leaf copy
diff -r expected copy

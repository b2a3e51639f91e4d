#!/bin/bash
# Usage: briefcase.sh POLYFS commute MOUNT WAYPOINT, or briefcase.sh POLYFS faults. Runs in an empty directory.
set -euo pipefail
trap 'echo "line $LINENO failed" >&2' ERR
set -o errtrace
polyfs=$1
stick=stick/briefcase
echo 'correct horse' >passphrase
mkdir stick inside
trap 'umount --lazy --quiet inside stick || true' EXIT

briefcase() { "$polyfs" briefcase "$1" "$stick" "${@:2}" --passphrase-file passphrase >&2; }
same() { diff -r --no-dereference --exclude=.polyfs-mirror "$1" "$2" >&2; }

# fails TEXT COMMAND...: the command must fail with that message.
fails() {
    if "${@:2}" >error 2>&1 || ! grep -q "$1" error; then
        echo "expected '$1' from ${*:2}: $(cat error)" >&2
        return 1
    fi
}

plug_in() {
    if grep -qw vfat /proc/filesystems; then
        mount -o loop image stick
    else
        fusefat -s -o rw+ image stick >/dev/null 2>&1
    fi
}

commute() {
    local office=$1 volume=(--volume default --waypoint "$2") name
    mkfs.vfat -F 32 -C image 65536 >/dev/null
    plug_in
    mkdir -p "$office/confidential" "$office/empty"
    for name in both edited deleted deleted-at-office rescued renamed Case case $'a:b?\n\xff' confidential/plan; do
        echo "confidential $name" >"$office/$name"
    done
    head -c 2500000 /dev/urandom >"$office/large"
    ln -s confidential/plan "$office/link"
    chmod 750 "$office/large"
    briefcase init
    briefcase sync "${volume[@]}"
    briefcase sync --dir home
    same "$office" home
    [[ $(stat -c %a home/large) == 750 ]]

    echo home | tee home/both home/edited >home/rescued
    rm home/deleted
    mv home/renamed home/empty/
    briefcase sync --dir home
    briefcase mount inside 2>log &
    until grep -qs mounted log; do
        kill -0 $!
        sleep 0.1
    done
    same home inside
    fails 'in use' briefcase sync --dir home
    echo train >inside/confidential-draft
    mv inside/confidential-draft inside/case
    echo train | tee -a inside/large >>home/large
    rm inside/Case
    "$polyfs" umount inside
    wait $!

    echo office >"$office/both"
    rm "$office/rescued" "$office/deleted-at-office"
    mv "$office/confidential" "$office/archive"
    briefcase sync "${volume[@]}"
    [[ $(cat "$office"/{both,both.conflict-*,edited,rescued,case} | xargs) == 'office home home home train' ]]
    cmp home/large "$office/large"
    briefcase sync --dir home
    same "$office" home
    [[ -f home/empty/renamed && -f home/archive/plan ]]
    for name in deleted deleted-at-office renamed confidential Case; do
        [[ ! -e home/$name ]]
    done
    find stick >names
    umount stick
    [[ $(cat names image log | grep -ac confidential || true) == 0 ]]
}

faults() {
    local pack process
    mount -t tmpfs -o size=64m stick stick
    fails 'not a briefcase' briefcase sync --dir office
    fails passphrase-file "$polyfs" briefcase init "$stick" </dev/null
    briefcase init
    fails 'already a briefcase' briefcase init
    fails 'inside it' briefcase sync --dir "$stick/plain"
    fails 'not a directory' briefcase sync --dir passphrase
    fails 'wrong passphrase' "$polyfs" briefcase sync "$stick" --dir office --passphrase-file - <<<guess
    [[ ! -e office ]]

    # Killed in mid-transfer.
    mkdir office
    head -c 40M /dev/urandom >office/large
    "$polyfs" briefcase sync "$stick" --dir office --passphrase-file passphrase >&2 &
    process=$!
    until [[ -e $stick/manifests/00000006.ok ]]; do kill -0 "$process"; done
    kill -9 "$process"
    wait "$process" || true
    pack=$(find "$stick/packs" -type f -printf '%T@ %p\n' | sort -n | sed -n '1s/.* //p')
    briefcase sync --dir office
    [[ -f $pack ]]

    # Damaged.
    printf changed | dd of="$pack" bs=1 seek=5000 conv=notrunc status=none
    fails damaged briefcase sync --dir office
    briefcase mount inside --daemon --read-only
    fails 'Input/output error' sha256sum inside/large
    "$polyfs" umount inside
    fails '"done": false' briefcase verify --json
    briefcase verify --repair
    [[ $(briefcase verify --json 2>&1) == *'"verified_bytes"'* ]]

    # Full.
    head -c 70M /dev/urandom >office/huge
    fails 'no space' briefcase sync --dir office
    mv office/huge .
    briefcase mount inside --daemon
    same office inside
    fails 'No space' cp huge inside/
    rm inside/huge inside/large
    head -c 50M huge | tee expected >inside/fits
    "$polyfs" umount inside
    briefcase sync --dir office
    cmp expected office/fits
    rm office/fits
    briefcase sync --dir office
    (($(du -sk stick | cut -f1) < 200))
}

"${@:2}"

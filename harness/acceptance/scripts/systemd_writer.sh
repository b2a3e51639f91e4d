#!/bin/sh
# Usage: systemd_writer.sh NAME DIRECTORY exit|retry
# Appends numbered records to a new file in DIRECTORY, and acknowledges each in /share/acks once it is synced.
# Like most programs, it does not check what is mounted there. After an error it exits, or retries with another file.
name=$1 directory=$2

stop() {
    trap '' TERM # Swarm and the engine each send one.
    if [ -e /share/closing ]; then
        dd if=/share/payload of="$directory/$file.closed" bs=64k && : >"/share/acks/$file.closed"
    fi
    exit 0
}
trap stop TERM

append() {
    number=$((number + 1))
    echo $number >>"$directory/$file.records" && sync "$directory/$file.records" "$directory" &&
        echo $number >>"/share/acks/$file.records"
}

while :; do
    file=$name.$(cat /proc/sys/kernel/random/uuid) number=0
    while [ -e /share/paused ] || append; do sleep 2; done
    [ "$3" = retry ] || exit 1
    sleep 2
done

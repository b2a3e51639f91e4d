#!/usr/bin/env bash
# Runs the harness's compare.sh with the targets that it cannot start itself: deferred, tls and seaweedfs.
#   HARNESS=DIR POLYFS_BIN=FILE PEERS_ROOT=DIR targets.sh compare "TARGET..." [OPTION...]
# Everything runs in new network, mount and PID namespaces, so no process or mount outlives it.
set -euo pipefail
self=$(realpath "$0")
root=${PEERS_ROOT:?}
polyfs=${POLYFS_BIN:?}
deferred=(--waypoint 127.1.5.1:7790)
tls=(--waypoint 10.77.6.254:7790 --secret-file "$root/data/secret")

spawn() { # spawn NAME COMMAND...
    setsid "${@:2}" >>"$root/log/$1.log" 2>&1 </dev/null &
    echo $! >"$root/run/$1.pid"
}

retry() {
    local end=$((SECONDS + 90))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < end)) || { echo "timed out: $* (see $root/log)" >&2 && return 1; }
        sleep 0.1
    done
}

is_healthy() { "$polyfs" status --json "$@" | grep -E '"health": ?"ok"'; }

# A cluster like the harness's own, with deferred metadata.
start_deferred() {
    spawn deferred-waypoint "$polyfs" waypoint --listen "${deferred[1]}"
    for i in 1 2 3; do
        spawn "deferred-$i" "$polyfs" node --data "$root/data/deferred/$i" --listen "127.1.5.$i:7791" "${deferred[@]}"
    done
    retry is_healthy "${deferred[@]}"
    retry "$polyfs" volume set default --metadata deferred "${deferred[@]}"
}

# Each node has its own network namespace, so every connection uses TCP and no replica is local.
start_tls() {
    "$polyfs" secret new >"${tls[3]}"
    mkdir -p /run/netns
    mount -t tmpfs netns /run/netns
    ip link add switch up type bridge
    ip addr add 10.77.6.254/24 dev switch
    spawn tls-waypoint "$polyfs" waypoint --listen "${tls[@]:1}"
    for i in 1 2 3; do
        ip netns add "node$i"
        ip link add "port$i" up master switch type veth peer name eth0 netns "node$i"
        ip -n "node$i" addr add "10.77.6.$i/24" dev eth0
        ip -n "node$i" link set eth0 up
        ip -n "node$i" link set lo up
        spawn "tls-$i" nsenter "--net=/run/netns/node$i" "$polyfs" node --data "$root/data/tls/$i" --listen "10.77.6.$i:7791" "${tls[@]}"
    done
    retry is_healthy "${tls[@]}"
}

# One master, one filer and three volume servers that each hold a copy.
start_seaweedfs() {
    local data=$root/data/seaweedfs master=127.1.7.1:9333
    mkdir -p "$data"/{master,filer,1,2,3}
    spawn seaweedfs-master weed -logtostderr master -ip=127.1.7.1 -mdir="$data/master" -defaultReplication=002 -volumeSizeLimitMB=1024 -telemetry=false
    for i in 1 2 3; do
        spawn "seaweedfs-$i" weed -logtostderr volume -ip="127.1.7.$i" -port="808$i" -dir="$data/$i" -mserver=$master -max=32
    done
    spawn seaweedfs-filer weed -logtostderr filer -ip=127.1.7.1 -master=$master -defaultStoreDir="$data/filer"
    retry curl --fail --max-time 10 --noproxy '*' -F "file=@$self" http://127.1.7.1:8888/ready
}

# Replaces a target's client, which empties its caches.
remount() {
    local point=$root/mnt/$1
    if mountpoint -q "$point"; then
        retry umount "$point"
        retry test ! -e "/proc/$(<"$root/run/$1-mount.pid")/exe"
    fi
    mkdir -p "$point"
    case $1 in
    deferred) spawn "$1-mount" "$polyfs" mount "$point" "${deferred[@]}" ;;
    tls) spawn "$1-mount" "$polyfs" mount "$point" "${tls[@]}" ;;
    seaweedfs) spawn "$1-mount" weed -logtostderr mount -dir="$point" -filer=127.1.7.1:8888 -cacheDir="$(mktemp -d -p "$root/data")" ;;
    esac
    retry mountpoint -q "$point"
}

compare() {
    # The harness's own pattern misses a mount's worker, and matches the nodes of all three clusters.
    local others=() options=(--procs 'polyfs=^\S*polyfs node .*/data/polyfs/::^\S*polyfs\S* mount .*{path}')
    ip link set lo up
    mkdir -p "$root"/{data,log,run}
    for target in $1; do
        case $target in
        deferred | tls | seaweedfs)
            "start_$target"
            remount "$target"
            options+=(--mount "$target=$root/mnt/$target" --remount "$target=bash ${self@Q} remount $target")
            options+=(--procs "$target=^\S*(polyfs node|weed) .*/data/$target/::^\S*(polyfs|weed).*mount .*{path}")
            ;;
        *) others+=("$target") ;;
        esac
    done
    PEERS="${others[*]}" PEERS_OWN_NETNS=1 "${HARNESS:?}/compare.sh" "${options[@]}" "${@:2}"
}

case ${1:-} in
compare) exec unshare --net --mount --pid --kill-child --mount-proc bash "$self" inside "${@:2}" ;;
inside) compare "${@:2}" ;;
remount) remount "$2" ;;
*) echo "usage: $0 compare \"TARGET...\" [OPTION...]" >&2 && exit 2 ;;
esac

#!/bin/bash
# Usage: guest.sh WAYPOINT [TEST...]
# Runs in the guest: starts two mounts, then runs the mount tests.
set -euo pipefail
waypoint=$1
shift

keeper() {
  local work pid
  work=$(mktemp -d)
  mkdir "$work/m" && ln -s /polyfs "$work/polyfs" && touch "$work/config"
  "$work/polyfs" mount "$work/m" --waypoint "$waypoint" --config "$work/config" --daemon --log-file /tmp/mounts.log &&
    pid=$(pgrep -f "^$work/polyfs mount") &&
    python3 /scripts/keeper.py "$1" "$work/m" /tmp/b "$pid" "$work/polyfs" "$work/config" 0 &&
    /polyfs umount "$work/m"
}

exercise() {
  local options quota="/polyfs volume set default --waypoint $waypoint --size"
  read -ra options </exercise-options
  # An emulated guest needs longer rounds.
  /polyfs-jepsen exercise /tmp/a /tmp/b --out /tmp --seconds 300 --round-millis 4000 --seed "$SRANDOM" \
    --limit-space "$quota 8KiB" --restore-space "$quota none" "${options[@]}"
}

notify() {
  (cd /tmp && python3 /scripts/notifications.py /polyfs - mounted)
}

run() {
  case $1 in
    posix-tour) mkdir /tmp/a/tour && bash -euo pipefail /scripts/posix-tour.sh /tmp/a/tour ;;
    mount-crash) python3 /scripts/mount-crash.py /polyfs "$waypoint" "$(mktemp -d)" ;;
    automount) (cd "$(mktemp -d)" && python3 /scripts/automount.py autofs /polyfs "$waypoint") ;;
    coherence) python3 /scripts/coherence.py /tmp/a /tmp/b /polyfs "$waypoint" ;;
    host-sync-*) python3 /scripts/host_sync.py "${1#host-sync-}" /polyfs "$waypoint" "$(mktemp -d)" ;;
    exercise) exercise ;;
    notify) notify ;;
    oom-group) python3 /scripts/oom_group.py ;;
    keeper-*) keeper "${1#keeper-}" ;;
    *) mkdir "/tmp/a/$1" && python3 "/scripts/$1.py" "/tmp/a/$1" "/tmp/b/$1" ;;
  esac
}

echo "Linux $(uname -r)"
for point in /tmp/a /tmp/b; do
  mkdir "$point"
  /polyfs mount "$point" --waypoint "$waypoint" --wait 120 --daemon --log-file /tmp/mounts.log
done

if [ $# = 0 ]; then
  set -- page-cache kernel_caches mount-crash keeper-crash keeper-upgrade locks timestamps posix-tour two-mounts automount
  # The arm64 guest has no exerciser, and the OOM killer is the same there.
  [ ! -x /polyfs-jepsen ] || set -- "$@" exercise notify oom-group host-sync-quick host-sync-limits
  set -- "$@" coherence
fi
failed=0
for test; do
  SECONDS=0
  if run "$test"; then
    echo "passed: $test ($SECONDS s)"
  else
    echo "FAILED: $test ($SECONDS s)"
    tail /tmp/mounts.log
    failed=1
  fi
done
[ "$failed" = 0 ] && echo "all guest tests passed"

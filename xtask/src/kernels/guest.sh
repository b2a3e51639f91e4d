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

# Usage: race TEST DIRECTORY_A DIRECTORY_B SECONDS visible|hidden [WRAPPER...]
# Runs `exercise` or `cache_races`. The fifth argument says whether the mounts can inspect their callers.
race() {
  local options=() quota="/polyfs volume set default --waypoint $waypoint --size"
  if [ "$1" = cache_races ]; then
    [ "$5" = visible ] || options=(--hidden)
    "${@:6}" python3 /scripts/cache_races.py "$2" "$3" "${options[@]}"
    return
  fi
  read -ra options </exercise-options
  [ "$5" = visible ] || options+=(--exclude rwf-append-stale)
  # An emulated guest needs longer rounds.
  "${@:6}" /polyfs-jepsen exercise "$2" "$3" --out /tmp --seconds "$4" --round-millis 4000 --seed "$SRANDOM" \
    --limit-space "$quota 8KiB" --restore-space "$quota none" "${options[@]}"
}

# The mounts and their callers belong to an unprivileged user.
race_as_user() {
  local user=(setpriv --reuid=nobody --regid=65534 --clear-groups env "HOME=/tmp/$1") callers=visible point code=0
  # Yama lets a user's process inspect only its descendants.
  ! grep -qs '[1-9]' /proc/sys/kernel/yama/ptrace_scope || callers=hidden
  install -d -o nobody "/tmp/$1" "/tmp/$1"/{a,b} "/tmp/a/$1"
  for point in "/tmp/$1"/{a,b}; do
    "${user[@]}" /polyfs mount "$point" --waypoint "$waypoint" --wait 120 --daemon --log-file "$point.log" || return
  done
  race "${1#user-}" "/tmp/$1/a/$1" "/tmp/$1/b/$1" 120 "$callers" "${user[@]}" || code=1
  for point in "/tmp/$1"/{a,b}; do
    "${user[@]}" /polyfs umount "$point" || code=1
  done
  cat "/tmp/$1"/*.log >>/tmp/mounts.log
  return "$code"
}

# Each mount runs in a PID namespace of its own, as in a container. The mount point propagates to its callers.
race_hidden() {
  local point keepers=() code=0
  mkdir -p "/tmp/$1"/{a,b} && mount --bind --make-shared "/tmp/$1" "/tmp/$1" || return
  for point in "/tmp/$1"/{a,b}; do
    unshare --pid --kill-child --mount-proc --propagation unchanged \
      /polyfs mount "$point" --waypoint "$waypoint" --wait 120 >"$point.log" 2>&1 &
    keepers+=($!)
    until grep -qs ^mounted "$point.log"; do
      kill -0 $! && sleep 1 && continue
      cat "$point.log" && return 1
    done
  done
  race "${1#hidden-}" "/tmp/$1/a" "/tmp/$1/b" 120 hidden || code=1
  umount "/tmp/$1"/{a,b} && wait "${keepers[@]}" || code=1
  cat "/tmp/$1"/*.log >>/tmp/mounts.log
  return "$code"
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
    exercise | cache_races) race "$1" /tmp/a /tmp/b 300 visible ;;
    user-exercise | user-cache_races) race_as_user "$1" ;;
    hidden-exercise | hidden-cache_races) race_hidden "$1" ;;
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
  [ ! -x /polyfs-jepsen ] || set -- "$@" {,user-,hidden-}{cache_races,exercise} notify oom-group host-sync-quick host-sync-limits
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

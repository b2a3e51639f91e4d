#!/bin/bash
# Usage: guest.sh WAYPOINT [TEST...]
# Runs in the guest: starts two mounts, then runs the mount tests.
set -euo pipefail
waypoint=$1
shift

run() {
  case $1 in
    posix-tour) mkdir /tmp/a/tour && bash -euo pipefail /scripts/posix-tour.sh /tmp/a/tour ;;
    mount-crash) python3 /scripts/mount-crash.py /polyfs "$waypoint" "$(mktemp -d)" ;;
    *) mkdir "/tmp/a/$1" && python3 "/scripts/$1.py" "/tmp/a/$1" "/tmp/b/$1" ;;
  esac
}

echo "Linux $(uname -r)"
for point in /tmp/a /tmp/b; do
  mkdir "$point"
  /polyfs mount "$point" --waypoint "$waypoint" --wait 120 --daemon --log-file /tmp/mounts.log
done

[ $# -gt 0 ] || set -- page-cache mount-crash locks timestamps posix-tour two-mounts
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

#!/bin/bash
# Usage: guest.sh [TEST...]
# Runs in the guest: starts one node and two mounts, then runs the mount tests.
set -euo pipefail
waypoint=127.0.0.1:7790

start() { # start WORD ARGUMENT...: runs polyfs in the background and waits until it prints WORD
  local word=$1 log
  shift
  log=$(mktemp)
  /polyfs "$@" >"$log" &
  until grep -q "^$word" "$log"; do
    kill -0 $!
    sleep 1
  done
}

run() {
  case $1 in
    posix-tour) mkdir /tmp/a/tour && bash -euo pipefail /scripts/posix-tour.sh /tmp/a/tour ;;
    mount-crash) python3 /scripts/mount-crash.py /polyfs "$waypoint" "$(mktemp -d)" ;;
    *) mkdir "/tmp/a/$1" && python3 "/scripts/$1.py" "/tmp/a/$1" "/tmp/b/$1" ;;
  esac
}

echo "Linux $(uname -r)"
mkdir /tmp/a /tmp/b
/polyfs waypoint --listen "$waypoint" &
start ready node --data /tmp/data --listen 127.0.0.1:7791 --waypoint "$waypoint"
start mounted mount /tmp/a --waypoint "$waypoint" --wait 60
start mounted mount /tmp/b --waypoint "$waypoint" --wait 60

[ $# -gt 0 ] || set -- page-cache mount-crash posix-tour two-mounts
failed=0
for test; do
  SECONDS=0
  if run "$test"; then
    echo "passed: $test ($SECONDS s)"
  else
    echo "FAILED: $test ($SECONDS s)"
    failed=1
  fi
done
[ "$failed" = 0 ] && echo "all guest tests passed"

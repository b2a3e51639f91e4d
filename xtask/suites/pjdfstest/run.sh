#!/usr/bin/env bash
# POSIX semantics, case by case. Further arguments are patterns that select cases.
# shellcheck source=xtask/suites/lib.sh
. "$(dirname "$0")/../lib.sh"

begin "$@"
command -v pjdfstest >/dev/null || die "run install.sh first"
configuration=$(dirname "$(realpath "$0")")/pjdfstest.toml
# A second filesystem, for EXDEV.
other=$(mktemp -d /dev/shm/pjdfstest.XXXXXX) || die "cannot create a directory in /dev/shm"
umask 0
cd "$work" || die "cannot enter $work"
timeout -k 10 "${TEST_TIMEOUT:-600}" pjdfstest -c "$configuration" -p "$work" -s "$other" "${@:3}" 2>&1 </dev/null |
    sed 's/\x1b\[[0-9;]*m//g' >"$out/log.txt"
status=${PIPESTATUS[0]}
rm -rf "$other"

cases() { grep -aE "^[a-z_]+(::[A-Za-z0-9_]+)+.*$1" "$out/log.txt" | awk '{print $1}'; }

cases FAILED | sort -u >"$out/failed.txt"
cases skipped | sort -u >"$out/skipped.txt"
passed=$(cases '\b(ok|success)\b' | wc -l)
[ "$status" != 124 ] || fail "the suite exceeded its time limit"
finish

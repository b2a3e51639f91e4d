#!/usr/bin/env bash
# Real programs: one case for each script in cases/. A script that exits with 77 is skipped.
# shellcheck source=xtask/suites/lib.sh
. "$(dirname "$0")/../lib.sh"

begin "$@"
for script in "$(dirname "$(realpath "$0")")"/cases/*.sh; do
    name=$(basename "$script" .sh) status=0 began=$SECONDS
    is_selected "$name" || continue
    run_case "$name" 150 bash "$script" || status=$?
    echo "$name rc=$status $((SECONDS - began)) s"
    case $status in
    0) pass ;;
    77) skip "$name" ;;
    *) fail "$name rc=$status $(tail -n 1 "$out/$name.log")" ;;
    esac
    rm -rf --one-file-system "${work:?}/$name"
done
finish

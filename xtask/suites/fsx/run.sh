#!/usr/bin/env bash
# Random file operations, compared with a copy in memory. FSX_OPS sets the operations per case, and FSX_SEED the first seed.
# shellcheck source=xtask/suites/lib.sh
. "$(dirname "$0")/../lib.sh"

begin "$@"
command -v fsx >/dev/null || die "run install.sh first"
operations=${FSX_OPS:-5000} first_seed=${FSX_SEED:-1}

profile() { # profile NAME OPERATIONS FILE_BYTES OPERATION_BYTES ALIGNMENT WEIGHT...: runs two seeds
    local name seed
    printf '%s\n' "flen = $3" '[opsize]' "max = $4" 'min = 0' "align = $5" '[weights]' read=10 write=10 "${@:6}" >"$out/$1.toml"
    for seed in "$first_seed" $((first_seed + 1)); do
        name=$1-seed$seed
        is_selected "$name" || continue
        if timeout -k 5 "${TEST_TIMEOUT:-120}" fsx -q -N "$2" -S "$seed" -f "$out/$1.toml" -P "$out" "$work/$name" >"$out/$name.log" 2>&1 </dev/null; then
            pass
        else
            fail "$name rc=$? $(grep -aiE -m 1 'error|bad|mismatch|panick|failed' "$out/$name.log")"
        fi
        rm -f "$work/$name"
    done
}

usual=(truncate=2 close_open=1 fsync=1)
profile basic "$operations" 262144 65536 1 "${usual[@]}" fdatasync=1 mapread=0 mapwrite=0 invalidate=0
profile mmap "$operations" 262144 65536 1 "${usual[@]}" fdatasync=1 mapread=10 mapwrite=10 invalidate=1
profile falloc "$operations" 524288 65536 1 "${usual[@]}" mapread=5 mapwrite=5 posix_fallocate=3 punch_hole=3
profile copy "$operations" 524288 65536 1 "${usual[@]}" sendfile=5 posix_fadvise=2 copy_file_range=5
profile big $((operations / 5)) 16777216 1048576 1 "${usual[@]}" mapread=5 mapwrite=5 invalidate=1
profile aligned "$operations" 4194304 131072 4096 "${usual[@]}" mapread=5 mapwrite=5 invalidate=1
profile reopen "$operations" 262144 32768 1 truncate=3 close_open=10 fsync=3 mapread=3 mapwrite=3 invalidate=3
finish

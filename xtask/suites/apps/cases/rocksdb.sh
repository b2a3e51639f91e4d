#!/usr/bin/env bash
# RocksDB loads, overwrites, compacts and reads back, then syncs through mappings.
set -euo pipefail

db_bench --db="$PWD/plain" --benchmarks=fillseq,overwrite,readrandom,compact,readseq --num=20000 --value_size=400 --sync=0 \
    --compression_type=none --verify_checksum=1 >plain.log 2>&1
ldb --db="$PWD/plain" checkconsistency
[ "$(ldb --db="$PWD/plain" scan --no_value 2>/dev/null | wc -l)" = 20000 ]
db_bench --db="$PWD/mapped" --benchmarks=fillsync --num=300 --threads=2 --mmap_write=1 >mapped.log 2>&1
ldb --db="$PWD/mapped" checkconsistency

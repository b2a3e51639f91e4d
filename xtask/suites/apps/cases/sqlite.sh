#!/usr/bin/env bash
# In each journal mode: four writers at once, then a writer that is killed.
set -euo pipefail

sql() { sqlite3 -cmd '.timeout 60000' "$mode.db" "$1"; }
export -f sql
export mode

for mode in delete truncate persist wal; do
    sql "pragma journal_mode=$mode; create table t(a integer primary key, writer, b)" >/dev/null
    for writer in {1..4}; do
        for _ in {1..25}; do sql "begin immediate; insert into t(writer, b) values($writer, randomblob(2000)); commit"; done &
    done
    wait
    [ "$(sql 'select count(*) from t')" = 100 ]
    [ "$(sql 'pragma integrity_check')" = ok ]
    timeout -s KILL 1 bash -c 'while :; do sql "insert into t(writer, b) select 9, randomblob(3000) from t limit 50"; done' || true
    [ "$(sql 'pragma integrity_check')" = ok ]
done

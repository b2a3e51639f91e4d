#!/usr/bin/env bash
# pgbench, kill -9 and recovery. The balances and the page checksums must be right afterwards.
set -euo pipefail

programs=$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)
[ -d "$programs" ] || exit 77
socket=$(mktemp -d /tmp/polyfs-pg.XXXXXX)
export LC_ALL=C PGDATA=$PWD/pg PGHOST=$socket

pg() { setpriv --reuid=postgres --regid=postgres --clear-groups env USER=postgres HOME=/ "$programs/$1" "${@:2}"; }
start() { pg pg_ctl -w -t 60 -o "-h '' -k $socket" -l "$PGDATA/log" start; }

trap 'pg pg_ctl -m immediate stop >/dev/null 2>&1 || true; rm -rf "$socket"' EXIT
chown postgres . "$socket"
chmod 700 .
pg initdb -A trust --data-checksums
start
pg createdb bench
pg pgbench -i -s 2 -q bench
pg pgbench -c 4 -T 8 bench
kill -9 "$(head -n 1 "$PGDATA/postmaster.pid")"
sleep 2
rm -f "$PGDATA/postmaster.pid"
start
is_balanced='select (select sum(abalance) from pgbench_accounts) = (select sum(tbalance) from pgbench_tellers)
    and (select sum(bbalance) from pgbench_branches) = (select sum(delta) from pgbench_history)'
[ "$(pg psql -Atc "$is_balanced" bench)" = t ]
pg pg_ctl -w -m fast stop
pg pg_checksums --check

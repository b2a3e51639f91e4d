"""SQLite and PostgreSQL."""

import re
import sys

from ..commands import Failure
from . import sqlite_inserts
from .postgres import Postgres
from .target import Target


def sqlite(target: Target, mode: str) -> None:
    file, profile = target.empty_directory(f"sqlite-{mode}") / "db", target.profile
    measured = target.measure(sys.executable, "-I", sqlite_inserts.__file__, file, mode, profile.sqlite_n, profile.sqlite_s)
    target.record(f"sqlite3 insert, one transaction each, journal={mode}", float(measured.output), "txn/s", measured)


def pgbench(target: Target) -> None:
    # A server that a failed step has left behind keeps its socket.
    runtime = target.setup.scratch / f"pg-{target.filesystem.name}"
    server, profile = Postgres(target.directory / "pg", runtime), target.profile
    is_new = "pg" not in target.prepared
    if is_new:
        target.empty_directory("pg")
        target.time("postgres initdb", *server.initdb())
    with server.running():
        if is_new:
            target.time(f"pgbench -i -s {profile.pg_scale}", *server.pgbench("-q", "-i", "-s", profile.pg_scale))
            target.prepared.add("pg")
        measured = target.measure(*server.pgbench("-n", "-c", 4, "-j", 2, "-T", profile.pg_s))
    found = re.search(r"latency average = ([\d.]+).*tps = ([\d.]+)", measured.output, re.DOTALL)
    if not found:
        raise Failure(f"pgbench printed no rate: {measured.output[-200:]}")
    target.record("pgbench -c 4 (TPC-B)", float(found[2]), "tps", measured)
    target.record("pgbench -c 4 (TPC-B): latency", float(found[1]), "ms")

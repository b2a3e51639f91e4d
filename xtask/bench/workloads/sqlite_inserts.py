"""Inserts rows into SQLite, one durable transaction each. As a program, it prints the transactions per second.

Usage: sqlite_inserts.py FILE JOURNAL_MODE TRANSACTIONS_MAX SECONDS_MAX
"""

import sqlite3
import sys
import time
from pathlib import Path


def connect(file: Path, mode: str) -> sqlite3.Connection:
    database = sqlite3.connect(file, isolation_level=None, timeout=30)
    (chosen,) = database.execute(f"pragma journal_mode={mode}").fetchone()
    if chosen != mode:
        raise RuntimeError(f"SQLite chose the journal mode {chosen} instead of {mode}")
    database.executescript("pragma synchronous=full; create table if not exists t(a integer primary key, b text)")
    return database


def insert(database: sqlite3.Connection) -> None:
    database.execute("insert into t(b) values(?)", ("x" * 100,))


def main(file: str, mode: str, count_max: str, seconds_max: str) -> None:
    database = connect(Path(file), mode)
    began, count = time.monotonic(), 0
    while count < int(count_max) and time.monotonic() - began < float(seconds_max):
        insert(database)
        count += 1
    rate = count / (time.monotonic() - began)
    if database.execute("select count(*) from t").fetchone() != (count,):
        raise RuntimeError("rows are missing")
    print(rate)


if __name__ == "__main__":
    main(*sys.argv[1:])

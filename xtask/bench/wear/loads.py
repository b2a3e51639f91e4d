"""Light loads that take one step a second."""

import contextlib
import random
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

Step = Callable[[], object]
Load = Callable[[Path], contextlib.AbstractContextManager[Step]]
SCHEMA = """
    pragma journal_mode = wal;
    pragma synchronous = full;
    create table states(id integer primary key, entity, state, at);
    create index by_entity on states(entity, at);
    create index by_time on states(at);
"""


@contextlib.contextmanager
def log_line(directory: Path) -> Iterator[Step]:
    """Appends 100 bytes, without fsync."""
    with (directory / "app.log").open("ab", buffering=0) as file:
        file.write(b"earlier lines\n" * 1000)
        yield lambda: file.write(b"x" * 99 + b"\n")


@contextlib.contextmanager
def sqlite_commit(directory: Path) -> Iterator[Step]:
    """Inserts one row in a synced transaction."""
    with contextlib.closing(sqlite3.connect(directory / "states.db", isolation_level=None)) as database:
        database.executescript(SCHEMA)
        insert, rng = "insert into states values(null, ?, ?, ?)", random.Random(0)
        yield lambda: database.execute(insert, (rng.randrange(100), "x" * 80, time.time()))


def each_second(steps: list[Step], ticks: Iterable[object]) -> None:
    """Takes every step once for each tick, and catches up after a delay."""
    began = time.monotonic()
    for second, _ in enumerate(ticks, 1):
        for step in steps:
            step()
        time.sleep(max(0, began + second - time.monotonic()))

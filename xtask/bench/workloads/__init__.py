"""The steps of a comparison, in the order in which they run. Each records one or more metrics."""

from collections.abc import Callable
from dataclasses import dataclass

from . import databases, fio, metadata, programs
from .target import Target


@dataclass(frozen=True)
class Step:
    run: Callable[[Target], None]
    # A key of `packages.DEBIAN`.
    needs: str = ""


STEPS = {
    "seqwrite": Step(fio.sequential_write, "fio"),
    "seqread_cold": Step(fio.cold_sequential_read, "fio"),
    "seqread_warm": Step(fio.warm_sequential_read, "fio"),
    "randread1": Step(fio.cold_random_read, "fio"),
    "randread16": Step(fio.parallel_random_read, "fio"),
    "commit1": Step(fio.synced_write, "fio"),
    "commit8": Step(fio.parallel_synced_write, "fio"),
    "randwrite": Step(fio.buffered_write, "fio"),
    "mixed": Step(fio.mixed, "fio"),
    "meta1": Step(metadata.one_process),
    "meta8": Step(metadata.eight_processes),
    "readdir": Step(metadata.large_directory),
    "tree": Step(programs.tree),
    "git": Step(programs.git),
    "sqlite_delete": Step(lambda target: databases.sqlite(target, "delete")),
    "sqlite_wal": Step(lambda target: databases.sqlite(target, "wal")),
    "pgbench": Step(databases.pgbench, "postgresql"),
    "dbench": Step(programs.dbench, "dbench"),
}

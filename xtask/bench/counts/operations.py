"""The operations to count. Each is a context manager that prepares, and yields the work with its number of operations."""

import contextlib
import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from ..commands import run
from ..workloads import sqlite_inserts, trees
from ..workloads.postgres import Postgres

PAGE = random.Random(1).randbytes(4096)
PAGES_PER_MIB = 256
Work = tuple[Callable[[], object], int]


@dataclass(frozen=True)
class Place:
    """An empty directory, as two mounts show it."""

    directory: Path
    elsewhere: Path
    scratch: Path
    # The nodes' data directories are below it.
    data: Path
    scale: float

    def scaled(self, count: int) -> int:
        return max(4, int(count * self.scale))

    def tree(self, count: int) -> trees.Tree:
        return trees.make(self.scratch, trees.HEADERS, count)


def settle() -> None:
    """Waits for write-back and a checkpoint."""
    time.sleep(1.3)


def repeat(count: int, operation: Callable[[int], object]) -> Work:
    return lambda: [operation(number) for number in range(count)], count


@contextmanager
def filled(place: Place, mebibytes: int) -> Iterator[int]:
    with (place.directory / "f").open("w+b", buffering=0) as file:
        for _ in range(mebibytes):
            file.write(PAGE * PAGES_PER_MIB)
        os.fsync(file.fileno())
        yield file.fileno()


def create_file(path: Path) -> None:
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_EXCL)
    os.write(file, PAGE)
    os.close(file)


@contextmanager
def idle_second(_: Place) -> Iterator[Work]:
    time.sleep(2)
    yield repeat(4, lambda _: time.sleep(1))


@contextmanager
def synced_writes(place: Place, mebibytes: int, count: int, page: Callable[[int], int]) -> Iterator[Work]:
    with filled(place, mebibytes) as file:

        def write(number: int) -> None:
            os.pwrite(file, PAGE, page(number) * len(PAGE))
            os.fsync(file)

        yield repeat(place.scaled(count), write)


@contextmanager
def create(place: Place, count: int, directories: list[Path]) -> Iterator[Work]:
    yield repeat(place.scaled(count), lambda number: create_file(directories[number % len(directories)] / f"f{number}"))


@contextmanager
def untar(place: Place) -> Iterator[Work]:
    count = place.scaled(300)
    tar = place.tree(count).tar
    yield lambda: run("tar", "-C", place.directory, "-xf", tar), count


@contextmanager
def remove(place: Place) -> Iterator[Work]:
    with untar(place) as (unpack, count):
        unpack()
    settle()
    yield lambda: run("rm", "-rf", place.directory / "tree"), count


@contextmanager
def git_clone(place: Place) -> Iterator[Work]:
    count, source = place.scaled(200), place.directory / "src.git"
    run("cp", "-r", place.tree(count).repository, source)
    # Directory leases end.
    time.sleep(2.5)
    yield lambda: run(*trees.GIT, "clone", "-q", "--local", source, place.directory / "clone"), count


@contextmanager
def sqlite(place: Place, count: int, mode: str, directories: list[Path]) -> Iterator[Work]:
    with contextlib.ExitStack() as stack:
        databases = [stack.enter_context(closing(sqlite_inserts.connect(it / "db", mode))) for it in directories]

        def insert(number: int) -> None:
            sqlite_inserts.insert(databases[number % len(databases)])

        for number in range(6):
            insert(number)
        yield repeat(place.scaled(count), insert)


@contextmanager
def pgbench(place: Place) -> Iterator[Work]:
    seed, server = (Postgres(data, place.scratch / "pg") for data in (place.scratch / "seed", place.directory / "pg"))
    if not seed.data.exists():
        run(*seed.initdb(), "--no-sync")
        with seed.running():
            run(*seed.pgbench("-q", "-i"))
    # The template databases are not needed.
    run("tar", "-C", seed.data, "-cf", place.scratch / "seed.tar", "--exclude=base/1", "--exclude=base/4", ".")
    server.data.mkdir()
    run("tar", "-C", server.data, "-xf", place.scratch / "seed.tar")
    with server.running():
        run(*server.pgbench("-n", "-c", 4, "-t", place.scaled(50)))
        count = place.scaled(150)
        yield lambda: run(*server.pgbench("-n", "-c", 4, "-j", 2, "-t", count)), 4 * count


@contextmanager
def sequential_write(place: Place) -> Iterator[Work]:
    def write() -> None:
        with filled(place, place.scaled(96)):
            pass

    yield write, place.scaled(96)


@contextmanager
def cold_read(place: Place) -> Iterator[Work]:
    mebibytes = place.scaled(64)
    with filled(place, mebibytes) as file:
        settle()
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
    for path in filter(Path.is_file, place.data.glob("*/data-*")):
        with path.open("rb") as stored:
            os.fdatasync(stored)
            os.posix_fadvise(stored.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    pages = random.Random(2).sample(range(mebibytes * PAGES_PER_MIB), place.scaled(1000))
    with (place.directory / "f").open("rb", buffering=0) as reader:
        os.posix_fadvise(reader.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        yield repeat(len(pages), lambda number: os.pread(reader.fileno(), len(PAGE), pages[number] * len(PAGE)))


@contextmanager
def read_after_write(place: Place) -> Iterator[Work]:
    """Reads a page of a wholly cached file after each overwrite of another page."""
    with filled(place, 4) as file:
        os.pread(file, 4 << 20, 0)
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)

        def write_and_read(number: int) -> None:
            os.pwrite(file, PAGE, 0)
            os.pread(file, len(PAGE), (1 + number * 7 % 1000) * len(PAGE))

        yield repeat(place.scaled(100), write_and_read)


Operation = Callable[[Place], AbstractContextManager[Work]]
OPERATIONS: dict[str, Operation] = {
    "idle_second": idle_second,
    "overwrite_fsync": lambda place: synced_writes(place, 8, 400, lambda number: number * 613 % 2048),
    "append_fsync": lambda place: synced_writes(place, 1, 300, lambda number: PAGES_PER_MIB + number),
    "create": lambda place: create(place, 300, [place.directory]),
    "untar": untar,
    "remove": remove,
    "git_clone": git_clone,
    "sqlite_delete": lambda place: sqlite(place, 100, "delete", [place.directory]),
    "sqlite_wal": lambda place: sqlite(place, 200, "wal", [place.directory]),
    "cold_read": cold_read,
    "read_after_write": read_after_write,
    "sequential_write_mib": sequential_write,
    "two_mounts_create": lambda place: create(place, 200, [place.directory, place.elsewhere]),
    "two_mounts_sqlite": lambda place: sqlite(place, 40, "delete", [place.directory, place.elsewhere]),
    "pgbench": pgbench,
}

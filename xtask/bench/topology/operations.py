"""Rows that time short operations on an otherwise idle cluster."""

import contextlib
import fcntl
import itertools
import mmap
import os
import statistics
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ..commands import Failure
from ..workloads import sqlite_inserts
from .cluster import Cluster, Figures
from .files import DATA, KIB, MIB, PAGE, commit, fill, milliseconds, opened

# The time that this adds to an operation, divided by it, is the number of syncs that the operation awaits in turn.
EXTRA_SYNC_MS = 20
SYNC_REPEATS = 5
BATCH_PAGES = 32


def large_file(cluster: Cluster) -> Path:
    return cluster.input("large", lambda path: fill(path, cluster.profile.file_mib))


def spread(cluster: Cluster, count: int) -> list[int]:
    """Aligned offsets that cover the large file evenly."""
    pages = cluster.profile.file_mib * MIB // len(PAGE)
    return [index * pages // count * len(PAGE) for index in range(count)]


def latency(cluster: Cluster, sample: Callable[[], float]) -> Figures:
    """The median of samples in milliseconds, after one that warms up."""
    with cluster.fast_links():
        sample()
        return {"ms": statistics.median(sample() for _ in range(cluster.profile.repeats))}


def latency_and_syncs(cluster: Cluster, sample: Callable[[], float]) -> Figures:
    figures = latency(cluster, sample)
    with cluster.fast_links(EXTRA_SYNC_MS):
        slower = statistics.median(sample() for _ in range(min(SYNC_REPEATS, cluster.profile.repeats)))
    return figures | {"syncs": max(0, slower - figures["ms"]) / EXTRA_SYNC_MS}


def overwrite(cluster: Cluster, size: int) -> Figures:
    offsets = itertools.cycle(spread(cluster, 8))
    with opened(large_file(cluster)) as file:
        return latency_and_syncs(cluster, lambda: milliseconds(lambda: commit(file, [next(offsets)], DATA[:size])))


def scatter(cluster: Cluster) -> Figures:
    with opened(large_file(cluster)) as file:
        return latency_and_syncs(cluster, lambda: milliseconds(lambda: commit(file, spread(cluster, 128))))


def new_paths(cluster: Cluster) -> Iterator[Path]:
    directory = cluster.new_directory()
    return (directory / str(number) for number in itertools.count())


def holes(cluster: Cluster) -> Figures:
    paths = new_paths(cluster)

    def sample() -> float:
        with opened(next(paths), os.O_CREAT | os.O_RDWR) as file:
            os.ftruncate(file, cluster.profile.file_mib * MIB)
            os.fsync(file)
            return milliseconds(lambda: commit(file, spread(cluster, BATCH_PAGES)))

    return latency_and_syncs(cluster, sample)


def direct(cluster: Cluster) -> Figures:
    aligned = mmap.mmap(-1, len(PAGE))
    aligned.write(PAGE)
    with opened(large_file(cluster), os.O_RDWR | os.O_DIRECT) as file, ThreadPoolExecutor(8) as pool:

        def write() -> None:
            list(pool.map(lambda offset: os.pwrite(file, aligned, offset), spread(cluster, BATCH_PAGES)))
            os.fdatasync(file)

        return latency_and_syncs(cluster, lambda: milliseconds(write))


def reads_between_commits(cluster: Cluster) -> Figures:
    """A read counts as remote if its host receives at least its size meanwhile."""
    path, size = large_file(cluster), 8 * KIB
    cluster.start_cold()
    times, remote = [], 0

    def read(offset: int) -> float:
        return milliseconds(lambda: os.pread(file, size, offset))

    with opened(path) as file, cluster.fast_links():
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)
        for index, offset in enumerate(spread(cluster, 20 * cluster.profile.repeats)):
            if index % 5 == 0:
                commit(file, [offset])
                continue
            before = cluster.hosts.received_bytes(cluster.host)
            times.append(read(offset))
            remote += cluster.hosts.received_bytes(cluster.host) - before >= size
    return {"ms": statistics.mean(times), "remote": 100 * remote / len(times)}


def sqlite(cluster: Cluster, mode: str) -> Figures:
    with contextlib.closing(sqlite_inserts.connect(cluster.new_directory() / "db", mode)) as database:
        return latency(cluster, lambda: milliseconds(lambda: sqlite_inserts.insert(database)))


def create(cluster: Cluster) -> Figures:
    paths = new_paths(cluster)
    return latency(cluster, lambda: milliseconds(lambda: next(paths).write_bytes(PAGE)))


def web_requests(cluster: Cluster) -> Figures:
    """Requests alternate between two hosts. Each stats 20 scripts, rewrites a locked session file and appends to a log."""
    first = cluster.new_directory()
    scripts = [f"vendor/package{number % 12}/src/{number}.php" for number in range(20)]
    for script in scripts:
        (first / script).parent.mkdir(parents=True, exist_ok=True)
        (first / script).write_bytes(DATA[: 10 * KIB])
    (first / "log").write_bytes(DATA[: 8 * KIB])
    cluster.filesystem.remount()
    session, stale = b"", []

    def request(root: Path) -> None:
        nonlocal session
        for script in scripts:
            (root / script).stat()
        with opened(root / "session", os.O_CREAT | os.O_RDWR) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            stale.append(os.pread(file, len(PAGE), 0) != session)
            session = os.urandom(500)
            os.pwrite(file, session, 0)
        with opened(root / "log", os.O_WRONLY | os.O_APPEND) as file:
            os.write(file, DATA[:100])

    with cluster.second_mount() as point, cluster.fast_links():
        roots = [first, point / first.name]
        for root in roots:
            request(root)
        before, turns = cluster.remote_requests(), itertools.cycle(roots)
        times = [milliseconds(lambda: request(next(turns))) for _ in range(cluster.profile.repeats)]
        after = cluster.remote_requests()
    percent = cluster.incoherent_percent(sum(stale), len(stale), "requests read an old session")
    figures = {"ms": statistics.mean(times), "stale": percent}
    if before is not None and after is not None:
        figures["requests"] = (after - before) / len(times)
    return figures


def appends(cluster: Cluster, size: int, burst: int) -> Figures:
    """In each turn, all three hosts at once append `burst` lines to one open file. The first turn warms up."""
    log = cluster.new_directory() / "log"
    log.write_bytes(header := os.urandom(size))
    cluster.remount()
    lines = [
        [[f"host {host} turn {turn} line {line}".ljust(99).encode() for line in range(burst)] for host in range(3)]
        for turn in range(1 + cluster.profile.repeats)
    ]

    def append(file: int, own: list[bytes]) -> float:
        return milliseconds(lambda: [os.write(file, line + b"\n") for line in own]) / burst

    with contextlib.ExitStack() as stack:
        points = [cluster.filesystem.point, *(stack.enter_context(cluster.second_mount(steps=it)) for it in (1, 2))]
        # Closed files must reach the servers before their mounts end.
        stack.callback(cluster.hosts.settle)
        files = [stack.enter_context(opened(it / log.parent.name / log.name, os.O_WRONLY | os.O_APPEND)) for it in points]
        with cluster.fast_links(), ThreadPoolExecutor(len(files)) as pool:
            _, *turns = [list(pool.map(append, files, of_turn)) for of_turn in lines]
    cluster.remount()
    content, written = log.read_bytes(), [line for of_turn in lines for own in of_turn for line in own]
    found = content[len(header) :].splitlines()
    lost = cluster.incoherent_percent(len(set(written) - set(found)), len(written), "appended lines are missing")
    if not content.startswith(header) or len(found) > len(written):
        raise Failure("the appends damaged the start of the file, or wrote a line twice")
    return {"ms": statistics.mean(itertools.chain(*turns)), "lost": lost}

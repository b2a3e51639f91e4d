"""The row that reads a file after random overwrites, while a database keeps the nodes busy."""

import argparse
import contextlib
import hashlib
import os
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ..commands import Failure, wait_until
from .cluster import Cluster
from .loads import each_second, sqlite_commit
from .table import Figure

NAME = "aged"
MIB, FILE_MIB = 1 << 20, 128
BLOCK_BYTES, BATCHES, BLOCKS_PER_BATCH = 8192, 48, 128


def write_aged(path: Path) -> None:
    """Every call writes the same content in the same order."""
    rng = random.Random(0)
    with path.open("wb", buffering=0) as file:
        for _ in range(FILE_MIB):
            file.write(rng.randbytes(MIB))
        os.fsync(file.fileno())
        for _ in range(BATCHES):
            for offset in rng.choices(range(0, FILE_MIB * MIB, BLOCK_BYTES), k=BLOCKS_PER_BATCH):
                os.pwrite(file.fileno(), rng.randbytes(BLOCK_BYTES), offset)
            os.fdatasync(file.fileno())


@contextlib.contextmanager
def committing(cluster: Cluster) -> Iterator[None]:
    """Runs a SQLite commit a second on both filesystems, from before the block until its end."""
    started, finished = threading.Event(), threading.Event()

    def commit() -> None:
        with sqlite_commit(cluster.point) as ours, sqlite_commit(cluster.plain) as plain:
            each_second([ours, plain, started.set], iter(finished.is_set, True))

    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(commit)
        try:
            wait_until("the first commit", lambda: started.is_set() or worker.done(), pause=0.05)
            yield
        finally:
            finished.set()
        worker.result()


def digest(path: Path) -> bytes:
    checksum = hashlib.sha256()
    with path.open("rb", buffering=0) as file:
        while block := file.read(MIB):
            checksum.update(block)
    return checksum.digest()


def cold_read(cluster: Cluster, label: str) -> Figure:
    """Reads through a new mount, with none of the nodes' data files in the page cache."""
    point, plain = cluster.point.with_name("cold"), cluster.plain / NAME
    data_files = [path for node in cluster.hosts for path in (cluster.data / node).glob("data-*")]
    if not data_files:
        raise Failure(f"cannot evict the nodes' data from the page cache: no data-* files below {cluster.data}")
    cluster.mount(point)
    with cluster.window() as window:
        for path in (plain, *data_files):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        if digest(point / NAME) != digest(plain):
            raise Failure("the aged file differs from its copy on the plain filesystem")
    cluster.unmount(point)
    return Figure(label, window.total("reads"), window.plain["reads"])


def measure(cluster: Cluster, options: argparse.Namespace) -> list[Figure]:
    cluster.mount(cluster.point)
    for directory in (cluster.plain, cluster.point):
        write_aged(directory / NAME)
    with committing(cluster):
        first = cold_read(cluster, "requests of a cold read, on all nodes")
        with cluster.window() as window:
            time.sleep(options.pause)
        second = cold_read(cluster, f"the same after {options.pause} s")
    written = [
        Figure(f"MB written meanwhile by {name}", node["written_bytes"] / 1e6, window.plain["written_bytes"] / 1e6)
        for name, node in zip(cluster.hosts, window.nodes, strict=True)
    ]
    return [first, second, *written]

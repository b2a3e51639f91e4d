"""Rows with a bulk copy that fills the links."""

import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from .cluster import Cluster, Figures
from .files import DATA, commit, fill, milliseconds, opened


@dataclass(frozen=True)
class Copied:
    size: int
    seconds: float

    def figures(self) -> Figures:
        return {"copy": self.size / self.seconds / 1e6}


def copy(cluster: Cluster, directory: Path) -> Copied:
    """Writes a new file for `copy_s`, and then syncs it. The file stays, since deleting it would disturb the next row."""
    began, size, megabits = time.monotonic(), 0, cluster.copy_limit_mbit()
    with opened(directory / f"copy{time.monotonic_ns()}", os.O_CREAT | os.O_WRONLY) as file:
        while time.monotonic() - began < cluster.profile.copy_s:
            size += os.write(file, DATA)
            if megabits:
                time.sleep(max(0, began + size * 8e-6 / megabits - time.monotonic()))
        os.fsync(file)
        return Copied(size, time.monotonic() - began)


def busiest_link(cluster: Cluster, sent_before: list[int], copied: Copied) -> Figures:
    busiest = max(new - old for new, old in zip(cluster.hosts.sent_bytes(), sent_before, strict=True))
    return {"copies": busiest / copied.size}


def alone(cluster: Cluster) -> Figures:
    directory = cluster.new_directory()
    with cluster.slow_links():
        before = cluster.hosts.sent_bytes()
        copied = copy(cluster, directory)
        cluster.hosts.settle()
    return copied.figures() | busiest_link(cluster, before, copied)


def commit_beside(cluster: Cluster, directory: Path) -> Figures:
    small = cluster.input("small", lambda path: fill(path, 1))
    times: list[float] = []
    with opened(small) as file, cluster.slow_links(), ThreadPoolExecutor(1) as pool:
        commit(file, [0])
        before = cluster.hosts.sent_bytes()
        copying = pool.submit(copy, cluster, directory)
        while not times or not copying.done():
            times.append(milliseconds(lambda: commit(file, [0])))
    copied = copying.result()
    return {"ms": statistics.mean(times), "worst": max(times)} | copied.figures() | busiest_link(cluster, before, copied)


def commit_beside_copy(cluster: Cluster) -> Figures:
    return commit_beside(cluster, cluster.new_directory())


def commit_beside_tenant(cluster: Cluster) -> Figures:
    with cluster.second_mount(has_own_volume=True) as point:
        return commit_beside(cluster, point)

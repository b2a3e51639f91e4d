"""Rows that time creates and stats with fsmeta.c, since Python would cost more than the fastest calls."""

import os
from pathlib import Path

from ..commands import run
from ..workloads.metadata import fsmeta
from .cluster import Cluster, Figures
from .files import PAGE, milliseconds, opened

PROCESSES = 8


def run_phase(cluster: Cluster, parent: Path, processes: int, phase: str) -> float:
    """Returns the calls per second. Each process works in a subdirectory, and checks the size of each file that it reads."""
    profile = cluster.profile
    sizes = (profile.directory_files, processes, len(PAGE))
    return float(run(fsmeta(cluster.scratch), parent, *sizes, "own", phase, timeout=profile.timeout_s))


def warm_stat(cluster: Cluster) -> Figures:
    directory = cluster.new_directory()
    run_phase(cluster, directory, 1, "create")
    cluster.start_cold()
    with cluster.fast_links():
        run_phase(cluster, directory, 1, "stat")
        return {"us": 1e6 / run_phase(cluster, directory, 1, "restat")}


def creates_per_second(cluster: Cluster, parent: Path) -> float:
    """The time includes an fsync of each directory, since a mount could otherwise just queue the files."""
    directories = [parent / f"p{number}" for number in range(PROCESSES)]
    for directory in directories:
        directory.mkdir()
    cluster.start_cold()

    def create() -> None:
        run_phase(cluster, parent, PROCESSES, "create")
        for directory in directories:
            with opened(directory, os.O_RDONLY) as file:
                os.fsync(file)

    with cluster.fast_links():
        elapsed = milliseconds(create)
    cluster.remount()
    run_phase(cluster, parent, PROCESSES, "read")
    return PROCESSES * cluster.profile.directory_files * 1000 / elapsed


def deferred_creates(cluster: Cluster) -> Figures:
    """PolyFS spreads top-level directories over its regions, and keeps other directories with their parent."""
    with cluster.deferring():
        return {
            "top_level": creates_per_second(cluster, cluster.filesystem.point),
            "siblings": creates_per_second(cluster, cluster.new_directory()),
        }

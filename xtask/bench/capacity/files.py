"""The cost of fsck by the number of files."""

import time

from ..commands import run
from .cluster import PATIENCE_SECONDS, Cluster, Figures

FILES_PER_DIRECTORY = 1000


def grow(cluster: Cluster, count: int) -> None:
    cluster.set_metadata("deferred")
    cluster.remount()
    for number in range(-(-count // FILES_PER_DIRECTORY)):
        if not (directory := cluster.point / str(number)).exists():
            directory.mkdir()
            for name in range(FILES_PER_DIRECTORY):
                (directory / str(name)).touch(exist_ok=False)
    run(cluster.binary, "sync", cluster.point, timeout=PATIENCE_SECONDS)
    cluster.set_metadata("durable")
    cluster.remount()


def measure(cluster: Cluster, figures: Figures) -> None:
    began = time.monotonic()
    figures["fsck (MB)"] = cluster.fsck_megabytes()
    figures["fsck (s)"] = time.monotonic() - began
    figures["node memory (MB)"] = cluster.megabytes()

"""The cost of a start, of catching up and of fsck, by the amount of file data."""

import time
from pathlib import Path

from ..commands import run, wait_until
from .cluster import PATIENCE_SECONDS, Cluster, Figures

FILE_MIB = 32
CHANGED_MIB, REWRITES = 8, 32
NODE = "node3"
# Reads count for this long after a node is up. Its background scans begin later.
WATCH_SECONDS = 5


def write(path: Path, mebibytes: int) -> None:
    run("dd", "if=/dev/zero", f"of={path}", "bs=1M", f"count={mebibytes}", "conv=notrunc,fsync")


def grow(cluster: Cluster, mebibytes: int) -> None:
    for number in range(-(-mebibytes // FILE_MIB)):
        if not (path := cluster.point / f"cold-{number}").exists():
            write(path, FILE_MIB)


def restart(cluster: Cluster) -> float:
    """Starts the killed node, and returns the seconds until the master lists it as alive."""
    wait_until("the node to be down", lambda: not cluster.is_up(NODE))
    began = time.monotonic()
    cluster.start_node(NODE)
    wait_until("the node to be up", lambda: cluster.is_up(NODE), limit=PATIENCE_SECONDS, pause=0.1)
    seconds = time.monotonic() - began
    time.sleep(WATCH_SECONDS)
    return seconds


def measure(cluster: Cluster, figures: Figures) -> None:
    cluster.await_health()
    # A checkpoint empties the log, within a minute.
    time.sleep(70)
    figures |= {"regions": cluster.regions(), "idle memory (MB)": cluster.megabytes()}
    figures["descriptors"] = len(list(Path(f"/proc/{cluster.servers[NODE].pid}/fd").iterdir()))
    figures["database (MB)"] = (cluster.data / NODE / "state.redb").stat().st_blocks * 512 / 1e6
    cluster.kill(NODE)
    calls, size = cluster.database_reads(NODE)
    figures["start after a crash (s)"] = restart(cluster)
    figures["database reads at that start"] = cluster.database_reads(NODE)[0] - calls
    figures["their size (MB)"] = (cluster.database_reads(NODE)[1] - size) / 1e6
    # Catch-up begins during the start, so its reads are counted in a second one.
    cluster.await_health()
    cluster.kill(NODE)
    hot = cluster.point / f"hot-{time.monotonic_ns()}"
    for _ in range(REWRITES):
        write(hot, CHANGED_MIB)
    calls, received = cluster.database_reads(NODE)[0], cluster.received_bytes(NODE)
    restart(cluster)
    cluster.await_health()
    figures["database reads for a start and catch-up"] = cluster.database_reads(NODE)[0] - calls
    label = f"received after missing {REWRITES} rewrites of {CHANGED_MIB} MiB (MiB)"
    figures[label] = (cluster.received_bytes(NODE) - received) / 2**20
    figures["fsck (MB)"] = cluster.fsck_megabytes()

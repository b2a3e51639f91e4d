"""The cost of ordinary events with many regions. A region of one page stands for a full one."""

import collections
import contextlib
import itertools
import os
import statistics
import threading
import time
from collections.abc import Iterator

from ..commands import Failure, progress, run, wait_until
from ..faults import Writer
from ..filesystems.base import kill
from ..usage import with_descendants
from .cluster import PATIENCE_SECONDS, Cluster, Figures

# Longer than an idle replica takes to hibernate.
SETTLE_SECONDS = 45
WATCH_SECONDS = 10
PAGES_PER_FILE = 128


def grow(cluster: Cluster, wanted: int) -> None:
    """Writes pages 16 MiB apart, which hash to different places, and lets the regions split."""
    # Each write to a sparse file costs as much as its chunk map, so the files stay small.
    for number in range((wanted - cluster.regions()) * 11 // 10 // PAGES_PER_FILE + 1):
        with (cluster.point / f"sparse-{wanted}-{number}").open("wb", buffering=0) as file:
            for page in range(PAGES_PER_FILE):
                os.pwrite(file.fileno(), bytes(4096), page << 24)
            os.fsync(file.fileno())
    cluster.set("moves_per_node", 64)
    cluster.set("region_size", "5KiB")
    wait_until(f"{wanted} regions", lambda: cluster.regions() >= wanted, limit=PATIENCE_SECONDS, pause=1)
    cluster.set("region_size", "1GiB")
    cluster.set("moves_per_node", 4)


class Monitor(threading.Thread):
    """Polls the status and the nodes' memory."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(daemon=True)
        self.cluster, self.stopped = cluster, threading.Event()
        self.errors: collections.Counter[str] = collections.Counter()
        self.peak_mb = 0.0

    def run(self) -> None:
        while not self.stopped.wait(2):
            self.peak_mb = max(self.peak_mb, self.cluster.megabytes())
            try:
                status = self.cluster.status()
                if status.get("health") not in ("ok", "degraded"):
                    self.errors[f"status: {status.get('reasons', status)}"] += 1
            except (Failure, ValueError) as error:
                self.errors[f"status: {error}"] += 1


@contextlib.contextmanager
def event(cluster: Cluster, figures: Figures, name: str) -> Iterator[None]:
    """Runs a synced writer and a monitor during an event, and for some seconds after it."""
    progress(f"{time.strftime('%T')} {name}")
    writer, monitor, began = Writer(cluster.point), Monitor(cluster), time.monotonic()
    writer.start()
    monitor.start()
    try:
        yield
        time.sleep(WATCH_SECONDS)
    finally:
        writer.stopped.set()
        monitor.stopped.set()
    wait_until("the last write", lambda: not writer.is_alive())
    times = [began, *writer.completions] if writer.completions else [began, time.monotonic()]
    monitor.join()
    figures[f"longest pause, {name} (s)"] = max(later - earlier for earlier, later in itertools.pairwise(times))
    figures["peak memory (MB)"] = max(figures.get("peak memory (MB)", 0), monitor.peak_mb)
    figures["failures"] += writer.errors.total() + monitor.errors.total()
    for error, count in (writer.errors + monitor.errors).items():
        progress(f"{count} times: {error}")


def unmounts(cluster: Cluster) -> None:
    """One mount that has used no file, and one that has."""
    cluster.unmount(cluster.mount_beside("unused"))
    used = cluster.mount_beside("used")
    (used / "file").write_bytes(bytes(1 << 20))
    cluster.unmount(used)


def takeover(cluster: Cluster) -> float:
    """The seconds from the crash of an exclusive volume's writer to its successor's first write."""
    run(*cluster.command("volume", "create", "exclusive", "--exclusive"))
    old = cluster.mount_beside("old", "--volume", "exclusive")
    write = ("dd", "if=/dev/zero", "bs=1M", "count=1", "conv=fsync")
    run(*write, f"of={old}/file")
    kill(with_descendants([cluster.clients.pop(old).pid]))
    began = time.monotonic()
    new = cluster.mount_beside("new", "--volume", "exclusive")
    run(*write, f"of={new}/file")
    seconds = time.monotonic() - began
    cluster.unmount(new)
    run("umount", "--lazy", "--no-canonicalize", "--internal-only", old, accept=(0, 32))
    return seconds


def slow_writes(cluster: Cluster, figures: Figures) -> None:
    """Shows the background work that any change causes."""

    def totals() -> dict[str, float]:
        return {
            "CPU (% of a core)": cluster.cpu_seconds() * 100,
            "received (kB/s)": statistics.mean(map(cluster.received_bytes, cluster.hosts)) / 1e3,
            "written (kB/s)": cluster.written_bytes() / 1e3,
        }

    progress(f"{time.strftime('%T')} slow writes")
    (path := cluster.point / "slow").touch()
    before, began = totals(), time.monotonic()
    while (seconds := time.monotonic() - began) < 2 * WATCH_SECONDS:
        with path.open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), bytes(4096), 1 << 24)
            os.fsync(file.fileno())
        time.sleep(0.25)
    for name, total in totals().items():
        figures[f"four writes a second, {name}"] = (total - before[name]) / seconds


def measure(cluster: Cluster, figures: Figures) -> None:
    unused = cluster.mount_beside("unused")
    cluster.await_health()
    time.sleep(SETTLE_SECONDS)
    figures |= {"regions": cluster.regions(), "failures": 0, "idle memory (MB)": cluster.megabytes()}
    idle = figures["idle CPU (% of a core)"] = cluster.cpu_percent()
    before, began = cluster.cpu_seconds(), time.monotonic()
    cluster.unmount(unused)
    time.sleep(WATCH_SECONDS)
    figures["CPU for an unmount (s)"] = max(0, cluster.cpu_seconds() - before - (time.monotonic() - began) * idle / 100)
    slow_writes(cluster, figures)
    with event(cluster, figures, "unmounts"):
        unmounts(cluster)
    with event(cluster, figures, "takeover"):
        figures["takeover, with the session's expiry (s)"] = takeover(cluster)
    with event(cluster, figures, "snapshot"):
        run(*cluster.command("snapshot", "create", "default", f"of-{cluster.regions()}"))
    victim = cluster.master()
    with event(cluster, figures, "a node's death"):
        cluster.kill(victim)
    with event(cluster, figures, "unmounts with a node down"):
        unmounts(cluster)
    time.sleep(SETTLE_SECONDS)
    figures["idle CPU with a node down (% of a core)"] = cluster.cpu_percent()
    with event(cluster, figures, "the node's return"):
        began = time.monotonic()
        cluster.start_node(victim)
        cluster.await_health()
        figures["return until healthy (s)"] = time.monotonic() - began

"""Measures what idle mounts cost the master and their host, with TLS.

Each mount has written one file. The master's cost is the growth of its node's CPU time, so it includes that node's regions.
"""

import argparse
import time
from pathlib import Path

from . import sandbox
from .commands import Failure, progress
from .filesystems.polyfs import PolyFs
from .options import positive
from .results import save
from .usage import cpu_seconds, megabytes

# A mount keeps the lease of a closed file for 10 s.
SETTLING_SECONDS = 20


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--mounts", type=positive, default=200, help="the number of idle mounts")
    parser.add_argument("--watch", type=positive, default=40, help="for how many seconds to measure them")


def cores(groups: dict[str, list[int]], seconds: float) -> dict[str, float]:
    before = {name: cpu_seconds(pids) for name, pids in groups.items()}
    began = time.monotonic()
    time.sleep(seconds)
    elapsed = time.monotonic() - began
    return {name: (cpu_seconds(pids) - before[name]) / elapsed for name, pids in groups.items()}


def measure(home: Path, options: argparse.Namespace) -> dict[str, float]:
    cluster = PolyFs("idle", home, options.binary, "127.1.8", has_secret=True)
    progress(f"starting {options.mounts} idle mounts")
    cluster.start_servers()
    time.sleep(SETTLING_SECONDS / 2)
    master = cluster.master()
    groups = {"master": cluster.pids_of(master), "servers": cluster.pids()["server"]}
    empty = cores(groups, options.watch / 2)
    for number in range(options.mounts):
        point = cluster.point / str(number)
        cluster.mount(point)
        (point / str(number)).write_text("used once")
    time.sleep(SETTLING_SECONDS)
    clients = cluster.pids()["client"]
    loaded = cores(groups | {"mounts": clients}, options.watch)
    if cluster.master() != master or any(client.poll() is not None for client in cluster.clients.values()):
        raise Failure("the master changed or a mount exited during the measurement; repeat it on an idle machine")
    per_mount = {name: (used - empty.get(name, 0)) / options.mounts for name, used in loaded.items()}
    if per_mount["master"] <= 0:
        raise Failure(f"the cost of {options.mounts} mounts is below the noise; use more")
    figures = {
        "mounts": options.mounts,
        "mounts_per_master_core": round(1 / per_mount["master"]),
        "percent_for_50_mounts": round(per_mount["mounts"] * 50 * 100, 2),
        "master_ms_per_mount_second": round(per_mount["master"] * 1000, 3),
        "all_servers_ms_per_mount_second": round(per_mount["servers"] * 1000, 3),
        "pss_mb_per_mount": round(sum(megabytes(pid, "Pss") for pid in clients) / options.mounts, 1),
    }
    cluster.stop()
    return figures


def main(options: argparse.Namespace) -> bool:
    figures = measure(sandbox.enter(options.disk, []), options)
    save(figures, options.out)
    for name, value in figures.items():
        print(f"{name}: {value:g}")
    return False

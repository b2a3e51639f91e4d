"""Measures what idle mounts cost the master and their host, with TLS.

Each mount has written one file. The master's cost is the growth of its node's CPU time, so it includes that node's regions.
"""

import argparse
import time

from . import sandbox
from .commands import Failure, progress
from .filesystems.polyfs import PolyFs
from .options import positive
from .profiles import Profile
from .results import save
from .usage import cpu_seconds, megabytes
from .watchdog import time_limit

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


def seconds(options: argparse.Namespace) -> float:
    """How long `measure` takes if a mount starts within a second."""
    return float(1.5 * (SETTLING_SECONDS + options.watch) + options.mounts)


def measure(cluster: PolyFs, options: argparse.Namespace) -> dict[str, float]:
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
    progress(f"watching them for {SETTLING_SECONDS} + {options.watch} s")
    time.sleep(SETTLING_SECONDS)
    clients = cluster.pids()["client"]
    loaded = cores(groups | {"mounts": clients}, options.watch)
    if cluster.master() != master or any(client.poll() is not None for client in cluster.clients.values()):
        raise Failure("the master changed or a mount exited during the measurement; repeat it on an idle machine")
    per_mount = {name: (used - empty.get(name, 0)) / options.mounts for name, used in loaded.items()}
    if per_mount["master"] <= 0:
        progress("the mounts' cost is below the noise; charging them with all of the master's CPU time")
        per_mount["master"] = loaded["master"] / options.mounts
    return {
        "mounts": options.mounts,
        "mounts_per_master_core": round(1 / per_mount["master"]),
        "percent_for_50_mounts": round(per_mount["mounts"] * 50 * 100, 2),
        "master_ms_per_mount_second": round(per_mount["master"] * 1000, 3),
        "all_servers_ms_per_mount_second": round(per_mount["servers"] * 1000, 3),
        "pss_mb_per_mount": round(sum(megabytes(pid, "Pss") for pid in clients) / options.mounts, 1),
    }


def main(options: argparse.Namespace) -> bool:
    cluster = PolyFs("idle", sandbox.enter(options.disk, []), options.binary, "127.1.8", has_secret=True)
    with time_limit("the measurement", Profile.step_timeout + seconds(options), cluster.kill_clients):
        figures = measure(cluster, options)
    save(figures, options.out)
    cluster.stop()
    for name, value in figures.items():
        print(f"{name}: {value:g}")
    return False

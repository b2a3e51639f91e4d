"""Counts what one operation costs three nodes: FUSE requests, RPCs, Raft entries, log writes, system calls and CPU time.

Each operation runs twice, the second time under `perf stat`. CPU time varies with the machine, so compare it only within
one run. A busy machine also inflates what timers cause: log writes, lookups, lease renewals and deferred batches.
"""

import argparse
import collections
import contextlib
import http.client
import json
import os
import re
import time
from pathlib import Path

from .. import page, sandbox
from ..commands import Failure, progress, run
from ..filesystems.polyfs import HTTP_PORT, PolyFs
from ..options import pattern, positive, some_of
from ..proxy import Proxy
from ..results import save
from ..watchdog import time_limit
from .operations import OPERATIONS, Place, settle
from .processes import Groups, Perf, record_profile, usage
from .raft_log import LogCounts
from .table import Counts, render

MODES = ("durable", "deferred")
ROUND_TRIPS_MS = (1, 151)
TRIP_COUNTS = ("round_trips", "ms_at_1ms")


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", type=pattern, default="", help=f"a pattern for 'MODE OPERATION': {', '.join(OPERATIONS)}")
    parser.add_argument("--modes", type=some_of(MODES), default=list(MODES), help="durable, deferred")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the number of operations")
    parser.add_argument("--trips", action="store_true", help="count the awaited round trips instead, through a delay proxy")
    parser.add_argument("--tls", action="store_true", help="give the cluster a secret")
    parser.add_argument("--no-perf", action="store_true", help="do not count system calls and FUSE requests")
    parser.add_argument("--profile", type=Path, metavar="DIR", help="instead, save a CPU profile of each operation there")
    parser.add_argument("--timeout", type=positive, default=300, help="the most seconds for one operation")
    page.add_options(parser)


def difference(after: Counts, before: Counts) -> Counts:
    return {key: value - before.get(key, 0) for key, value in after.items()}


def sync_directory(directory: Path) -> None:
    """Commits deferred changes."""
    file = os.open(directory, os.O_RDONLY)
    os.fsync(file)
    os.close(file)


class Counter:
    """Measures operations on a running cluster."""

    def __init__(self, cluster: PolyFs, scratch: Path, scale: float) -> None:
        self.cluster, self.scratch, self.scale, self.runs = cluster, scratch, scale, 0
        self.points = [cluster.point / "one", cluster.point / "other"]
        self.logs = LogCounts([cluster.data / node for node in cluster.hosts])

    def prepare(self, mode: str) -> None:
        for point in self.points:
            if point not in self.cluster.clients:
                self.cluster.mount(point)
        if mode != self.cluster.metadata:
            self.cluster.set_metadata(mode)
            # Mounts learn the setting with their next renewal.
            time.sleep(3)

    def new_place(self) -> Place:
        self.runs += 1
        # Below the top level, directories stay in their parent's region.
        directory, elsewhere = (point / "top" / str(self.runs) for point in self.points)
        directory.mkdir(parents=True)
        return Place(directory, elsewhere, self.scratch, self.cluster.data, self.scale)

    def groups(self) -> Groups:
        return {"node": [self.cluster.servers[node].pid for node in self.cluster.hosts], "mount": self.cluster.pids()["client"]}

    def totals(self) -> Counts:
        totals = collections.defaultdict(float, self.logs.read())
        for host in self.cluster.hosts.values():
            with contextlib.closing(http.client.HTTPConnection(host, HTTP_PORT, timeout=20)) as connection:
                connection.request("GET", "/metrics?scope=node")
                text = connection.getresponse().read().decode()
            for name, count in re.findall(r'node_request_duration_seconds_count\{.*operation="(\w+)".*\} (\d+)', text):
                totals[f"rpcs.{name}"] += int(count)
                totals["rpcs.all"] += int(count)
        return totals

    def count(self, name: str) -> Counts:
        place = self.new_place()
        with OPERATIONS[name](place) as (work, operations):
            settle()
            groups, totals = self.groups(), self.totals()
            used, began = usage(groups), time.monotonic()
            work()
            counts = {"wall_us": (time.monotonic() - began) * 1e6}
            if name != "idle_second":
                sync_directory(place.directory)
            counts |= difference(usage(groups), used)
            if name != "idle_second":
                settle()
            counts["disk_written"] = usage(groups)["disk_written"] - used["disk_written"]
            counts |= difference(self.totals(), totals)
        return {key: value / operations for key, value in counts.items()}

    def trace(self, name: str) -> Counts:
        place = self.new_place()
        with OPERATIONS[name](place) as (work, operations):
            settle()
            perf = Perf(self.groups(), self.points)
            work()
            if name != "idle_second":
                sync_directory(place.directory)
            return {key: value / operations for key, value in perf.stop().items()}

    def profile(self, name: str, file: Path) -> None:
        with OPERATIONS[name](self.new_place()) as (work, _):
            settle()
            with record_profile(self.groups(), file):
                work()

    def round_trips(self, name: str, proxy: Proxy) -> Counts:
        """The slope of the elapsed time over the round-trip time."""
        elapsed_ms = []
        for milliseconds in ROUND_TRIPS_MS:
            proxy.set_round_trip(0)
            with OPERATIONS[name](self.new_place()) as (work, operations):
                proxy.set_round_trip(milliseconds)
                time.sleep(0.2)
                began = time.monotonic()
                work()
                elapsed_ms.append((time.monotonic() - began) * 1000 / operations)
                proxy.set_round_trip(0)
        slope = (elapsed_ms[1] - elapsed_ms[0]) / (ROUND_TRIPS_MS[1] - ROUND_TRIPS_MS[0])
        return {"round_trips": slope, "ms_at_1ms": elapsed_ms[0]}


def show(title: str, counts: Counts) -> None:
    lines = collections.defaultdict(list)
    for key, value in sorted(counts.items(), key=lambda item: -item[1]):
        line, _, name = key.rpartition(".")
        if value >= 0.02 or key == "round_trips":
            lines[line or "totals"].append(f"{name} {value:.0f}" if value >= 100 else f"{name} {value:.2f}")
    print(f"== {title}")
    for line in sorted(lines):
        print(f"   {line:16} {', '.join(lines[line])}", flush=True)


def load(path: Path) -> dict[str, Counts]:
    try:
        return {operation: dict(counts) for operation, counts in json.loads(path.read_text()).items()}
    except (ValueError, TypeError, AttributeError) as error:
        raise Failure(f"{path} holds no results of `counts`: {error!r}") from error


def measure(options: argparse.Namespace, results: dict[str, Counts]) -> list[str]:
    """Adds to `results`, and returns the operations that failed."""
    names = [name for name in OPERATIONS if not (options.trips and name in ("idle_second", "pgbench"))]
    chosen = [(mode, name) for mode in options.modes for name in names if options.only.search(f"{mode} {name}")]
    if not chosen:
        raise Failure(f"--only and --modes leave no operation; the operations are {', '.join(names)}")
    if options.profile and (options.trips or options.no_perf or not options.profile.is_dir()):
        raise Failure("--profile needs an existing directory, and neither --trips nor --no-perf")
    traces = not options.no_perf and not options.trips
    needs = ["postgresql" for _, name in chosen if name == "pgbench"] + (["perf"] if traces else [])
    home = sandbox.enter(options.disk, needs)
    if traces and not Path("/sys/kernel/tracing/events").exists():
        run("mount", "-t", "tracefs", "none", "/sys/kernel/tracing")
    cluster = PolyFs("polyfs", home, options.binary, "127.1.4", has_secret=options.tls, has_metrics=True)
    cluster.start_servers()
    proxy = Proxy(cluster.addresses()) if options.trips else None
    if proxy:
        cluster.enter["mount"] = proxy.enter
    (home / "scratch").mkdir()
    counter, failed = Counter(cluster, home / "scratch", options.scale / (16 if proxy else 1)), []
    for mode, name in chosen:
        title = f"{mode} {name}"
        try:
            with time_limit(title, options.timeout, cluster.kill_clients):
                counter.prepare(mode)
                if options.profile:
                    counter.profile(name, options.profile.absolute() / f"{mode}-{name}.data")
                    continue
                counts = counter.round_trips(name, proxy) if proxy else counter.count(name)
                counts |= counter.trace(name) if traces else {}
        except Failure as error:
            progress(f"{title} failed: {error}")
            failed.append(title)
            cluster.detach_mounts()
            continue
        # Round trips and the other counts come from separate runs, and each replaces only its own.
        kept = {key: value for key, value in results.get(title, {}).items() if (key in TRIP_COUNTS) != options.trips}
        results[title] = kept | counts
        show(title, counts)
        save(results, options.out)
    cluster.stop()
    return failed


def main(options: argparse.Namespace) -> bool:
    results = load(options.out) if options.add or options.report else {}
    failed = [] if options.report else measure(options, results)
    if results:
        print(render(results), flush=True)
        page.publish("counts", render(results, with_targets=False), options)
    if failed:
        raise Failure(f"cannot count {', '.join(failed)}")
    return False

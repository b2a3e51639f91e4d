"""Measures PolyFS against its performance targets, and prints them as a table. Fails if one is missed.

Each row runs only on the filesystems that it compares. "durable" is the faster of GlusterFS and CephFS.
"""

import argparse
from dataclasses import dataclass

from . import filesystems, idle, lock_wait, rounds, sandbox
from .commands import Failure
from .options import some_of
from .results import Results
from .workloads.target import Target

DURABLE = ("glusterfs", "cephfs")
PEERS = (*DURABLE, "moosefs")
SQLITE = "sqlite3 insert, one transaction each, journal="


@dataclass(frozen=True)
class Ratio:
    title: str
    step: str
    metric: str
    target: float
    against: tuple[str, ...] = DURABLE
    ours: str = "polyfs"


@dataclass(frozen=True)
class Limit:
    title: str
    figure: str
    target: float
    is_minimum: bool = False


RATIOS = {
    "pgbench": Ratio("pgbench", "pgbench", "pgbench -c 4 (TPC-B)", 2),
    "fsync": Ratio("4 KiB + fsync", "commit1", "fio rand write 4K fsync=1, 1 job", 2),
    "sqlite-wal": Ratio("SQLite WAL", "sqlite_wal", f"{SQLITE}wal", 3),
    "sqlite-journal": Ratio("SQLite journal", "sqlite_delete", f"{SQLITE}delete", 4),
    "sequential-read": Ratio("cold sequential read", "seqread_cold", "fio seq read 1M cold", 1.8),
    "random-read": Ratio("cold random read", "randread1", "fio rand read 4K cold QD1", 2),
    "untar": Ratio("untar on a durable volume", "tree", "untar", 1.2, ("cephfs",)),
    "git-clone": Ratio("deferred git clone", "git", "git clone --local", 2.5, ("moosefs",), "deferred"),
    "rm": Ratio("deferred rm -rf", "tree", "rm -rf", 1, ("moosefs",), "deferred"),
    "cold-stat": Ratio("deferred cold stat", "meta1", "meta 1 proc cold stat", 1, ("moosefs",), "deferred"),
}
LIMITS = {
    "lock-wait": [Limit("round trips until a lock's waiter on another mount wakes", "lock_wake_round_trips", 3)],
    "idle": [
        Limit("idle mounts per core of the master", "mounts_per_master_core", 5000, is_minimum=True),
        Limit("% of a core for 50 idle mounts on a host", "percent_for_50_mounts", 2),
    ],
}
MEMORY = [Limit("MB of the largest node", "server_mb", 300), Limit("MB of the largest mount process", "client_mb", 150)]


def add_options(parser: argparse.ArgumentParser) -> None:
    rows = [*RATIOS, *LIMITS]
    rounds.add_options(parser, "ratios", 720)
    parser.add_argument("--rows", type=some_of(rows), default=rows, help=", ".join(rows))
    parser.add_argument("--peers", type=some_of(PEERS), default=list(PEERS), help="rows without any of these are left out")
    idle.add_options(parser)


def ratio_line(row: Ratio, peers: list[str], results: Results) -> tuple[str, bool]:
    metric = results.metrics.get(row.metric)
    ratios = {peer: ratio for peer in peers if metric and (ratio := metric.ratio(row.ours, peer))}
    has_failed = any(name in results.failures.get(row.step, {}) for name in (row.ours, *peers))
    if has_failed or len(ratios) < len(peers):
        return f"| {row.title} | {', '.join(peers)} | failed | {row.target:g}", False
    fastest = min(ratios, key=ratios.__getitem__)
    return f"| {row.title} | {fastest} | {ratios[fastest]:.2f} | {row.target:g}", ratios[fastest] >= row.target


def limit_line(row: Limit, results: Results) -> tuple[str, bool]:
    value = results.figures[row.figure]
    bound, is_met = ("at least", value >= row.target) if row.is_minimum else ("at most", value <= row.target)
    return f"| {row.title} | | {value:g} | {bound} {row.target:g}", is_met


def main(options: argparse.Namespace) -> bool:
    chosen = [row for name, row in RATIOS.items() if name in options.rows]
    compared = {row: peers for row in chosen if (peers := [peer for peer in row.against if peer in options.peers])}
    limits = [row for name, rows in LIMITS.items() if name in options.rows for row in rows]
    if not compared and not limits:
        raise Failure("--rows and --peers leave no row")
    plan: rounds.Plan = {}
    for row, peers in compared.items():
        plan.setdefault(row.step, []).extend([row.ours, *peers])
    home = sandbox.enter(options.disk, rounds.needs(plan))
    setup = rounds.create_setup(options, home)
    results = setup.results
    running = [filesystems.create(name, home, options.binary) for name in filesystems.NAMES if name in rounds.needs(plan)]
    for filesystem in running:
        filesystem.start()
    rounds.Rounds(setup, plan, [Target(filesystem, setup) for filesystem in running]).run(options.deadline, options.out)
    for filesystem in running:
        filesystem.stop()
    if compared:
        ours = [results.largest_rss_mb[row.ours] for row in compared]
        results.figures |= {f"{role}_mb": max(it[role] for it in ours) for role in ("server", "client")}
    lines = [ratio_line(row, peers, results) for row, peers in compared.items()]
    try:
        if "lock-wait" in options.rows:
            results.figures |= lock_wait.measure(home, options.binary)
        if "idle" in options.rows:
            results.figures |= idle.measure(home, options)
    finally:
        results.save(options.out)
        lines += [limit_line(row, results) for row in limits + MEMORY if row.figure in results.figures]
        print(f"Profile {results.profile}, {results.rounds_complete} rounds, {results.machine['cpus']} CPUs.\n")
        print("| work | against | measured | target | |\n|---|---|---:|---:|---|")
        for text, is_met in lines:
            print(f"{text} | {'met' if is_met else '**missed**'} |")
    return not all(is_met for _, is_met in lines)

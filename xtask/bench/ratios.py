"""Measures PolyFS against its performance targets, and prints them as a table. Fails if one is missed.

Each row runs only on the filesystems that it compares. "durable" is the faster of GlusterFS and CephFS.
"""

import argparse
from collections.abc import Callable
from pathlib import Path

from . import filesystems, idle, lock_wait, long_write, page, rounds, sandbox, targets
from .commands import Failure, progress
from .filesystems.polyfs import PolyFs
from .options import some_of
from .results import Results
from .watchdog import time_limit
from .workloads import STEPS
from .workloads.target import Setup

# The other steps do the same work in both metadata modes.
METADATA_STEPS = ("meta1", "meta8", "readdir", "tree", "git", "dbench")


def add_options(parser: argparse.ArgumentParser) -> None:
    rows, peers = [*targets.RATIOS, *targets.FIGURES], list(targets.PEERS)
    rounds.add_options(parser, "ratios", 720)
    parser.add_argument("--rows", type=some_of(rows), default=rows, help=", ".join(rows))
    parser.add_argument("--peers", type=some_of(filesystems.NAMES), default=peers, help="rows without any of these are left out")
    parser.add_argument("--compare", action="store_true", help="then run the rest of the comparison once, on the same clusters")
    idle.add_options(parser)
    page.add_options(parser)


def target_plan(options: argparse.Namespace) -> rounds.Plan:
    plan: rounds.Plan = {}
    for name, row in targets.RATIOS.items():
        peers = [peer for peer in row.against if peer in options.peers]
        if name in options.rows and peers and not rounds.is_skipped(row.step, options):
            plan.setdefault(row.step, []).extend([row.ours, *peers])
    return plan


def remaining_plan(options: argparse.Namespace, done: rounds.Plan) -> rounds.Plan:
    names = ["native", "polyfs", "deferred", *options.peers, *(["baseline"] if options.baseline else [])]
    return {
        step: [name for name in names if name not in done.get(step, []) and (name != "deferred" or step in METADATA_STEPS)]
        for step in STEPS
        if not rounds.is_skipped(step, options)
    }


def measure_figures(row: str, home: Path, setup: Setup, options: argparse.Namespace) -> None:
    """Runs one of `targets.FIGURES`."""
    tools: dict[str, Callable[[PolyFs], dict[str, float]]] = {
        "lock-wait": lock_wait.measure,
        "idle": lambda cluster: idle.measure(cluster, options),
        "memory": lambda cluster: long_write.measure(cluster, setup.profile.long_mb),
    }
    cluster, results = PolyFs(row, home, options.binary, "127.1.8", has_secret=row == "idle"), setup.results
    seconds = setup.profile.step_timeout + (idle.seconds(options) if row == "idle" else 0)
    results.failures.pop(row, None)
    progress(f"measuring {row}")
    try:
        with time_limit(row, seconds, cluster.kill_clients):
            results.figures |= tools[row](cluster)
    except Failure as error:
        results.fail(row, "polyfs", error)
    results.save(options.out)
    cluster.stop()


def measure(options: argparse.Namespace) -> Results:
    plan, rows = target_plan(options), [row for row in targets.FIGURES if row in options.rows]
    if not plan and not rows:
        raise Failure("--rows and --peers leave no row")
    if options.baseline and not options.compare:
        raise Failure("--baseline needs --compare")
    earlier = Results.read(options.out) if options.add else None
    rest = remaining_plan(options, plan) if options.compare else {}
    needs = rounds.needs(plan) + rounds.needs(rest)
    home = sandbox.enter(options.disk, needs)
    setup = rounds.create_setup(options, home, earlier)
    runner = rounds.Rounds(setup, options)
    for name in (*filesystems.NAMES, "baseline"):
        if name in needs:
            runner.start(rounds.create_filesystem(name, home, options))
    if plan:
        runner.run(plan, setup.profile.rounds)
    if rest:
        progress(targets.render(setup.results))
        runner.run_round(rest)
    runner.stop()
    for row in rows:
        if runner.has_time():
            measure_figures(row, home, setup, options)
    return setup.results


def main(options: argparse.Namespace) -> bool:
    results = Results.read(options.out) if options.report else measure(options)
    if baseline := targets.against_baseline(results):
        print(f"{baseline}\n")
    text = targets.render(results)
    print(text, flush=True)
    page.publish("ratios", targets.without_targets(text), options)
    return targets.MISSED in text or bool(results.failures) or results.was_cut_short

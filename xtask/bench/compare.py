"""Runs every workload on PolyFS, the local disk and other filesystems."""

import argparse
import shutil
import statistics
import time
from pathlib import Path

from . import filesystems, rounds, sandbox, targets
from .commands import Failure
from .filesystems.base import Filesystem
from .filesystems.local import Existing
from .options import assignment, pattern, some_of
from .results import Results
from .usage import cpu_seconds, megabytes
from .workloads import STEPS


def add_options(parser: argparse.ArgumentParser) -> None:
    rounds.add_options(parser, "quick", None)
    parser.add_argument("--peers", type=some_of(filesystems.NAMES), default=["glusterfs"], help=", ".join(filesystems.NAMES))
    parser.add_argument("--mount", type=assignment, action="append", default=[], metavar="NAME=DIR", help="measure this too")
    parser.add_argument("--only", type=pattern, default="", help=f"a pattern for steps: {', '.join(STEPS)}")
    parser.add_argument("--idle", type=float, default=10, help="for how many seconds to sample idle CPU time; 0 for none")
    parser.add_argument("--quiet", action="store_true", help="print no table")


def sample_idle(results: Results, running: list[Filesystem], seconds: float) -> None:
    if seconds <= 0:
        return
    pids = {(it.name, role): of_role for it in running for role, of_role in it.pids().items()}
    before = {key: cpu_seconds(of_role) for key, of_role in pids.items()}
    time.sleep(seconds)
    for name in (it.name for it in running):
        roles = {role: of_role for (of, role), of_role in pids.items() if of == name}
        percent = {role: round((cpu_seconds(it) - before[name, role]) * 100 / seconds, 2) for role, it in roles.items()}
        memory = {role: round(sum(map(megabytes, it), 0.0), 1) for role, it in roles.items()}
        results.idle.setdefault(name, []).append({"cpu_percent": percent, "rss_mb": memory})


def print_medians(results: Results, names: list[str]) -> None:
    print(f"| workload | unit | {' | '.join(names)} |\n|---|---|{'---:|' * len(names)}")
    for workload, metric in results.metrics.items():
        cells = [f"{statistics.median(metric.values[name]):.5g}" if name in metric.values else "-" for name in names]
        print(f"| {workload} | {metric.unit} | {' | '.join(cells)} |")


def main(options: argparse.Namespace) -> bool:
    started = list(dict.fromkeys(["native", "polyfs", *options.peers, *(["baseline"] if options.baseline else [])]))
    for name, directory in options.mount:
        if name in started or not Path(directory).is_dir():
            raise Failure(f"--mount {name}={directory} needs a new name and an existing directory")
    names = started + list(dict(options.mount))
    steps = [step for step in STEPS if options.only.search(step) and not rounds.is_skipped(step, options)]
    if not steps:
        raise Failure(f"--only and --skip leave no step; the steps are {', '.join(STEPS)}")
    plan = dict.fromkeys(steps, names)
    home = sandbox.enter(options.disk, rounds.needs(plan))
    setup = rounds.create_setup(options, home)
    runner = rounds.Rounds(setup, options)
    for name in started:
        runner.start(rounds.create_filesystem(name, home, options))
    for name, directory in dict(options.mount).items():
        runner.start(Existing(name, home, Path(directory).absolute()))
    sample_idle(setup.results, [target.filesystem for target in runner.targets], options.idle)
    runner.run(plan, setup.profile.rounds)
    sample_idle(setup.results, [target.filesystem for target in runner.targets], options.idle)
    runner.save()
    for target in runner.targets:
        if isinstance(target.filesystem, Existing):
            shutil.rmtree(target.directory)
    runner.stop()
    if baseline := targets.against_baseline(setup.results):
        print(f"{baseline}\n")
    if options.quiet:
        # The caller reports the failed steps.
        return False
    print_medians(setup.results, names)
    return bool(setup.results.failures) or setup.results.was_cut_short

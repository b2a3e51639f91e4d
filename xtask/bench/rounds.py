"""Runs steps on several filesystems in turn, so that a drift of the machine affects them all alike."""

import argparse
import os
import time
from dataclasses import asdict
from pathlib import Path

from .commands import Failure, Timeout, progress
from .profiles import PARAMETERS, PROFILES, setting
from .results import Results
from .usage import megabytes
from .workloads import STEPS
from .workloads.target import Setup, Target

# The filesystems on which each step runs.
Plan = dict[str, list[str]]


def add_options(parser: argparse.ArgumentParser, profile: str, deadline: float | None) -> None:
    parser.set_defaults(profile=profile)
    for name in ("quick", "full", "smoke"):
        parser.add_argument(f"--{name}", dest="profile", action="store_const", const=name, help=f"use the {name} profile")
    parser.add_argument("--set", type=setting, action="append", default=[], metavar="NAME=N", help=", ".join(PARAMETERS))
    parser.add_argument("--deadline", type=float, default=deadline, help="begin no round after so many seconds")
    parser.add_argument("--tree", type=Path, default=Path("/usr/include"), help="the source of the files of trees")
    parser.add_argument("--keep-caches", action="store_true", help="do not drop the machine's page cache before cold rows")


def create_setup(options: argparse.Namespace, home: Path) -> Setup:
    profile = PROFILES[options.profile].changed(options.set)
    scratch = home / "scratch"
    scratch.mkdir()
    return Setup(profile, Results(options.profile, asdict(profile)), scratch, options.tree, not options.keep_caches)


def needs(plan: Plan) -> list[str]:
    """The programs and filesystems of a plan."""
    return [name for step, filesystems in plan.items() for name in (STEPS[step].needs, *filesystems)]


class Rounds:
    """A failed step is recorded and the run continues. One that has timed out is not repeated."""

    def __init__(self, setup: Setup, plan: Plan, targets: list[Target]) -> None:
        self.setup, self.plan, self.targets = setup, plan, targets
        self.timed_out: set[tuple[str, str]] = set()
        self.began = time.monotonic()

    def run(self, deadline: float | None, out: Path | None) -> None:
        results = self.setup.results
        for number in range(self.setup.profile.rounds if self.targets else 0):
            if number and deadline and time.monotonic() - self.began > deadline:
                break
            first = number % len(self.targets)
            for step in filter(self.plan.__contains__, STEPS):
                for target in self.targets[first:] + self.targets[:first]:
                    if target.filesystem.name in self.plan[step]:
                        self.run_step(step, target)
                results.seconds = round(time.monotonic() - self.began)
                results.save(out)
            results.rounds_complete += 1
        results.save(out)

    def run_step(self, step: str, target: Target) -> None:
        results, name, began = self.setup.results, target.filesystem.name, time.monotonic()
        if (step, name) in self.timed_out:
            return
        try:
            os.sync()
            STEPS[step].run(target)
        except (Failure, OSError) as error:
            results.failures.setdefault(step, {}).setdefault(name, []).append(str(error))
            progress(f"{step} failed on {name}: {error}")
            if isinstance(error, Timeout):
                self.timed_out.add((step, name))
        now = time.monotonic()
        progress(f"round {results.rounds_complete + 1}: {step} on {name}, {now - began:.1f} s")
        results.load.append((round(now - self.began), step, name, round(now - began, 1), os.getloadavg()[0]))
        largest = results.largest_rss_mb.setdefault(name, {})
        for role, pids in target.filesystem.pids().items():
            largest[role] = round(max([largest.get(role, 0), *map(megabytes, pids)]))

"""Runs steps on several filesystems in turn, so that a drift of the machine affects them all alike."""

import argparse
import collections
import os
import time
from dataclasses import asdict
from pathlib import Path

from . import filesystems
from .commands import Failure, Timeout, progress
from .filesystems.base import Filesystem
from .filesystems.polyfs import PolyFs
from .options import executable, pattern, positive, setting
from .profiles import PARAMETERS, PROFILES, Profile
from .results import Results
from .watchdog import time_limit
from .workloads import STEPS, trees
from .workloads.target import Setup, Target

# The filesystems on which each step runs.
Plan = dict[str, list[str]]
# After so many timeouts a filesystem leaves the run.
TIMEOUTS_MAX = 2


def add_options(parser: argparse.ArgumentParser, profile: str, deadline: float | None) -> None:
    parser.set_defaults(profile=profile)
    for name in ("quick", "full", "smoke"):
        parser.add_argument(f"--{name}", dest="profile", action="store_const", const=name, help=f"use the {name} profile")
    parser.add_argument(
        "--set", type=setting(PARAMETERS), action="append", default=[], metavar="NAME=N", help=", ".join(PARAMETERS)
    )
    parser.add_argument("--deadline", type=float, default=deadline, help="begin no round after so many seconds")
    parser.add_argument("--limit", type=positive, help="begin no step after so many seconds")
    parser.add_argument("--skip", type=pattern, help="a pattern for steps to leave out")
    parser.add_argument("--baseline", type=executable, metavar="BINARY", help="compare with this build of polyfs too")
    parser.add_argument("--tree", type=Path, default=trees.HEADERS, help="the source of the files of trees")
    parser.add_argument("--keep-caches", action="store_true", help="do not drop the machine's page cache before cold rows")


def create_setup(options: argparse.Namespace, home: Path, earlier: Results | None = None) -> Setup:
    """`earlier` results are continued with their own profile."""
    profile = (Profile(**earlier.parameters) if earlier else PROFILES[options.profile]).changed(options.set)
    scratch = home / "scratch"
    scratch.mkdir()
    return Setup(profile, earlier or Results(options.profile, asdict(profile)), scratch, options.tree, not options.keep_caches)


def create_filesystem(name: str, home: Path, options: argparse.Namespace) -> Filesystem:
    if name == "baseline":
        return PolyFs(name, home, options.baseline, "127.1.6")
    return filesystems.create(name, home, options.binary)


def is_skipped(step: str, options: argparse.Namespace) -> bool:
    return bool(options.skip and options.skip.search(step))


def needs(plan: Plan) -> list[str]:
    """The programs and filesystems of a plan."""
    return [name for step, names in plan.items() for name in (STEPS[step].needs, *names)]


class Rounds:
    """Saves the results after each step. A failure is recorded and the run continues.

    A step that has timed out is not repeated. A filesystem that cannot be started or restarted leaves the run.
    """

    def __init__(self, setup: Setup, options: argparse.Namespace) -> None:
        self.setup, self.results, self.options = setup, setup.results, options
        self.targets: list[Target] = []
        self.timed_out: dict[str, set[str]] = collections.defaultdict(set)
        self.began, self.earlier_seconds = time.monotonic(), self.results.seconds

    def elapsed(self) -> float:
        return time.monotonic() - self.began

    def save(self) -> None:
        self.results.seconds = self.earlier_seconds + round(self.elapsed())
        self.results.save(self.options.out)

    def has_time(self) -> bool:
        if self.options.limit is None or self.elapsed() < self.options.limit:
            return True
        if not self.results.was_cut_short:
            progress(f"the limit of {self.options.limit} s has passed; skipping the remaining steps")
            self.results.was_cut_short = True
            self.save()
        return False

    def start(self, filesystem: Filesystem) -> None:
        try:
            with time_limit("the start", self.setup.profile.step_timeout, filesystem.kill_clients):
                filesystem.start()
                target = Target(filesystem, self.setup)
            self.targets.append(target)
        except Failure as error:
            self.results.fail("start", filesystem.name, error)
            filesystem.stop()
        self.save()

    def stop(self) -> None:
        for target in self.targets:
            target.filesystem.stop()
        self.targets.clear()
        progress(f"{self.elapsed():.0f} s: stopped")

    def run(self, plan: Plan, rounds: int) -> None:
        for number in range(rounds):
            if number and self.options.deadline and self.elapsed() > self.options.deadline:
                break
            if not self.run_round(plan):
                break
            self.results.rounds_complete += 1
        self.save()

    def run_round(self, plan: Plan) -> bool:
        """False if the time limit has ended it."""
        self.results.rounds_begun += 1
        for step in filter(plan.__contains__, STEPS):
            chosen = collections.deque(target for target in self.targets if target.filesystem.name in plan[step])
            chosen.rotate(1 - self.results.rounds_begun)
            for target in chosen:
                if not self.has_time():
                    return False
                if step not in self.timed_out[target.filesystem.name]:
                    self.run_step(step, target)
                    self.save()
        return True

    def run_step(self, step: str, target: Target) -> None:
        filesystem, name, began = target.filesystem, target.filesystem.name, self.elapsed()
        try:
            with time_limit(step, self.setup.profile.step_timeout, filesystem.kill_clients):
                STEPS[step].run(target)
                os.sync()
                filesystem.check()
        except Failure as error:
            self.results.fail(step, name, error)
            if isinstance(error, Timeout):
                self.timed_out[name].add(step)
            self.recover(target)
        now = self.elapsed()
        progress(f"{now:.0f} s: round {self.results.rounds_begun}: {step} on {name}, {now - began:.1f} s")
        self.results.load.append((round(now), step, name, round(now - began, 1), os.getloadavg()[0]))
        largest = self.results.largest_rss_mb.setdefault(name, {})
        largest |= {role: max(peak, largest.get(role, 0)) for role, peak in filesystem.note_memory().items()}

    def recover(self, target: Target) -> None:
        filesystem = target.filesystem
        try:
            if len(self.timed_out[filesystem.name]) >= TIMEOUTS_MAX:
                raise Timeout(f"{TIMEOUTS_MAX} steps have timed out; leaving out the others")
            with time_limit("the restart", self.setup.profile.step_timeout / 2, filesystem.kill_clients):
                filesystem.recover()
        except Failure as error:
            self.results.fail("restart", filesystem.name, error)
            self.targets.remove(target)
            filesystem.stop()

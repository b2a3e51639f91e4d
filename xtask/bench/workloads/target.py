"""What a step works with: a directory on one filesystem, and the means to time commands there."""

import os
import shutil
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from ..commands import Word, run
from ..filesystems.base import Filesystem
from ..profiles import Profile
from ..results import Metric, Results
from ..usage import cpu_seconds


@dataclass(frozen=True)
class Setup:
    """What all targets of a comparison share."""

    profile: Profile
    results: Results
    # A local directory for tools and inputs.
    scratch: Path
    # The source of the files of trees.
    tree: Path
    drops_caches: bool


@dataclass(frozen=True)
class Measured:
    output: str
    # CPU seconds of the servers and the client, and the elapsed seconds.
    seconds: dict[str, float]


class Target:
    def __init__(self, filesystem: Filesystem, setup: Setup) -> None:
        self.filesystem, self.setup, self.profile = filesystem, setup, setup.profile
        self.directory = Path(tempfile.mkdtemp(prefix="bench-", dir=filesystem.point))
        self.directory.chmod(0o755)
        # The inputs that an earlier round has created.
        self.prepared: set[str] = set()

    def empty_directory(self, name: str) -> Path:
        directory = self.directory / name
        if directory.exists():
            shutil.rmtree(directory)
        directory.mkdir()
        os.sync()
        return directory

    def make_cold(self) -> None:
        """Empties the client's and the kernel's caches. Those in the servers' processes stay."""
        os.sync()
        self.filesystem.remount()
        if self.setup.drops_caches:
            Path("/proc/sys/vm/drop_caches").write_text("3")

    def measure(self, *command: Word, accept: tuple[int, ...] = (0,)) -> Measured:
        pids = self.filesystem.pids()
        before = {role: cpu_seconds(of_role) for role, of_role in pids.items()}
        began = time.monotonic()
        output = run(*command, timeout=self.profile.cmd_timeout, accept=accept)
        seconds = {"wall": time.monotonic() - began}
        seconds |= {role: cpu_seconds(pids[role]) - used for role, used in before.items()}
        return Measured(output, {name: round(value, 4) for name, value in seconds.items()})

    def record(self, name: str, value: float, unit: str, measured: Measured | None = None) -> None:
        metric = self.setup.results.metrics.setdefault(name, Metric(unit, higher_is_better=unit not in ("s", "ms")))
        metric.values.setdefault(self.filesystem.name, []).append(round(value, 4))
        metric.rounds.setdefault(self.filesystem.name, []).append(self.setup.results.rounds_begun)
        if measured:
            metric.cpu_s.setdefault(self.filesystem.name, []).append(measured.seconds)

    def time(self, name: str, *command: Word, accept: tuple[int, ...] = (0,)) -> None:
        measured = self.measure(*command, accept=accept)
        self.record(name, measured.seconds["wall"], "s", measured)

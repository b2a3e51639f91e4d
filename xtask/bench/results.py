"""The measurements of a comparison, in the JSON form that xtask/src/bench/results.rs reads."""

import json
import os
import statistics
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from .commands import Failure, progress


@dataclass
class Metric:
    unit: str
    higher_is_better: bool
    # By filesystem, one for each round.
    values: dict[str, list[float]] = field(default_factory=dict)
    cpu_s: dict[str, list[dict[str, float]]] = field(default_factory=dict)
    # The number of the round of each value.
    rounds: dict[str, list[int]] = field(default_factory=dict)

    def median(self, name: str) -> float | None:
        return statistics.median(self.values[name]) if name in self.values else None

    def ratios(self, ours: str, peer: str) -> list[float]:
        """How many times as fast as the peer, in each round that has both values. The machine drifts between rounds."""
        a, b = (dict(zip(self.rounds.get(name, []), self.values.get(name, []), strict=True)) for name in (ours, peer))
        return [a[at] / b[at] if self.higher_is_better else b[at] / a[at] for at in a if a[at] and b.get(at)]


def describe_machine() -> dict[str, Any]:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return {"kernel": os.uname().release, "cpus": os.cpu_count(), "mem_gb": round(memory / 2**30, 1)}


@dataclass
class Results:
    profile: str
    parameters: dict[str, int]
    started: str = field(default_factory=lambda: time.strftime("%Y-%m-%d %H:%M:%S"))
    machine: dict[str, Any] = field(default_factory=describe_machine)
    seconds: int = 0
    rounds_begun: int = 0
    rounds_complete: int = 0
    # Whether `--limit` has left out steps.
    was_cut_short: bool = False
    metrics: dict[str, Metric] = field(default_factory=dict)
    # Messages by step and filesystem.
    failures: dict[str, dict[str, list[str]]] = field(default_factory=dict)
    # For each step: seconds since the start, step, filesystem, duration and load average.
    load: list[tuple[int, str, str, float, float]] = field(default_factory=list)
    # By filesystem: CPU and memory before and after the rounds.
    idle: dict[str, list[dict[str, dict[str, float]]]] = field(default_factory=dict)
    # By filesystem and role: the peak of the largest process.
    largest_rss_mb: dict[str, dict[str, float]] = field(default_factory=dict)
    # Figures that belong to no round.
    figures: dict[str, float] = field(default_factory=dict)

    @staticmethod
    def read(path: Path) -> "Results":
        try:
            stored = json.loads(path.read_text())
            return Results(**stored | {"metrics": {name: Metric(**it) for name, it in stored["metrics"].items()}})
        except (ValueError, LookupError, TypeError) as error:
            raise Failure(f"{path} holds no results of `ratios` or `compare`: {error!r}") from error

    def fail(self, step: str, filesystem: str, error: Failure) -> None:
        self.failures.setdefault(step, {}).setdefault(filesystem, []).append(str(error))
        progress(f"{step} failed on {filesystem}: {error}")

    def save(self, path: Path | None) -> None:
        save(asdict(self), path)


def save(value: object, path: Path | None) -> None:
    if path:
        temporary = path.with_name(f"{path.name}.tmp")
        temporary.write_text(json.dumps(value, indent=1) + "\n")
        temporary.replace(path)

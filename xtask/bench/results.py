"""The measurements of a comparison, in the JSON form that xtask/src/bench/results.rs reads."""

import json
import os
import statistics
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any


@dataclass
class Metric:
    unit: str
    higher_is_better: bool
    # By filesystem, one for each round.
    values: dict[str, list[float]] = field(default_factory=dict)
    cpu_s: dict[str, list[dict[str, float]]] = field(default_factory=dict)

    def ratio(self, ours: str, peer: str) -> float | None:
        """How many times as fast as the peer: the median of the rounds' own ratios, since the machine drifts."""
        pairs = zip(self.values.get(ours, []), self.values.get(peer, []), strict=False)
        ratios = [a / b if self.higher_is_better else b / a for a, b in pairs if a and b]
        return statistics.median(ratios) if ratios else None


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
    rounds_complete: int = 0
    metrics: dict[str, Metric] = field(default_factory=dict)
    # Messages by step and filesystem.
    failures: dict[str, dict[str, list[str]]] = field(default_factory=dict)
    # For each step: seconds since the start, step, filesystem, duration and load average.
    load: list[tuple[int, str, str, float, float]] = field(default_factory=list)
    # By filesystem: CPU and memory before and after the rounds.
    idle: dict[str, list[dict[str, dict[str, float]]]] = field(default_factory=dict)
    # By filesystem and role: the largest process after any step.
    largest_rss_mb: dict[str, dict[str, float]] = field(default_factory=dict)
    # Figures that belong to no round.
    figures: dict[str, float] = field(default_factory=dict)

    def save(self, path: Path | None) -> None:
        save(asdict(self), path)


def save(value: object, path: Path | None) -> None:
    if path:
        temporary = path.with_name(f"{path.name}.tmp")
        temporary.write_text(json.dumps(value, indent=1) + "\n")
        temporary.replace(path)

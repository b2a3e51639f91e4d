"""Reads the CPU time and memory of processes."""

import contextlib
import time
from collections.abc import Iterable
from pathlib import Path

from testkit.processes import children


def with_descendants(pids: Iterable[int]) -> list[int]:
    found = list(pids)
    for pid in found:
        found += children(pid)
    return found


def cpu_seconds(pids: Iterable[int]) -> float:
    """Includes threads that have ended, but no process that has."""
    total = 0.0
    for pid in pids:
        with contextlib.suppress(OSError):
            # The ID of the process's CPU clock, as clock_getcpuclockid(3) returns it.
            total += time.clock_gettime((~pid << 3) | 2)
    return total


def megabytes(pid: int, field: str = "Rss", file: str = "smaps_rollup") -> float:
    """A field of a file in /proc; 0 if the process has ended."""
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/{file}").read_text().splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1]) * 1024 / 1e6
    return 0

"""The results of a run, as JSON and as a Markdown table."""

import json
import statistics
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..commands import Failure
from ..results import describe_machine
from .cluster import Figures
from .profile import Profile
from .rows import ROWS

HEADINGS = {
    "polyfs": "PolyFS",
    "polyfs-database": "PolyFS database",
    "glusterfs": "GlusterFS",
    "glusterfs-db": "GlusterFS tuned",
    "cephfs": "CephFS",
    "ext4": "local ext4",
}
# The cost of one transaction.
ACCOUNT_UNITS = {
    "requests_each": "remote requests each",
    "server_syncs": "server syncs each",
    "sent_own": "kB each from the mount's host",
    "sent_second": "kB each from the busier other host",
    "sent_third": "kB each from the third host",
    "cpu_programs": "CPU ms each: database and clients",
    "cpu_mount": "CPU ms each: mount",
    "cpu_servers": "CPU ms each: servers",
    "cpu_links": "CPU ms each: link emulator",
}
UNITS = {
    "tps": "transactions/s",
    "ms": "ms",
    "us": "µs",
    "top_level": "files/s in top-level directories",
    "siblings": "files/s under one parent",
    "worst": "worst ms",
    "syncs": "serial syncs",
    "remote": "% over the network",
    "requests": "remote requests",
    "stale": "% stale views after an edit",
    "lost": "% of the appends lost",
    "copy": "MB/s of the copy",
    "copies": "copies on the busiest link",
} | ACCOUNT_UNITS
HIGHER_IS_BETTER = ("tps", "top_level", "siblings", "copy")


def rounded(figure: str, value: float) -> str:
    digits = 2 if figure in ACCOUNT_UNITS and value < 10 else 1
    return f"{value:,.{0 if value >= 100 else digits}f}"


@dataclass
class Cell:
    """One row on one filesystem."""

    rounds: list[Figures] = field(default_factory=list)
    failure: str | None = None

    def values(self, figure: str) -> list[float]:
        return [it[figure] for it in self.rounds if figure in it]

    def median(self, figure: str) -> float | None:
        values = self.values(figure)
        return statistics.median(values) if values and not self.failure else None

    def text(self, figure: str, best: float | None) -> str:
        if (value := self.median(figure)) is None:
            return "failed" if self.failure else ""
        text, values = rounded(figure, value), self.values(figure)
        if best is not None and text == rounded(figure, best):
            text = f"**{text}**"
        return f"{text} ({rounded(figure, min(values))} to {rounded(figure, max(values))})" if len(values) > 1 else text


@dataclass
class Table:
    profile: Profile
    started: str = field(default_factory=lambda: time.strftime("%Y-%m-%d"))
    machine: dict[str, Any] = field(default_factory=describe_machine)
    # By row and filesystem.
    cells: dict[str, dict[str, Cell]] = field(default_factory=dict)

    @staticmethod
    def read(path: Path) -> "Table":
        try:
            stored = json.loads(path.read_text())
            cells = {row: {name: Cell(**it) for name, it in of_row.items()} for row, of_row in stored["cells"].items()}
            return Table(**stored | {"profile": Profile(**stored["profile"]), "cells": cells})
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise Failure(f"{path} holds no results of `topology`: {error!r}") from error

    def failures(self) -> list[str]:
        cells = ((row, name, it) for row, of_row in self.cells.items() for name, it in of_row.items())
        return [f"{row} failed on {name}: {it.failure}" for row, name, it in cells if it.failure]

    def lines(self, row: str, names: list[str]) -> list[list[str]]:
        """One for each figure. The best value of the first is bold."""
        cells = [self.cells[row].get(name, Cell()) for name in names]
        first, *others = [it for it in UNITS if any(cell.median(it) is not None for cell in cells)] or [""]
        values = [value for cell in cells if (value := cell.median(first)) is not None]
        best = (max(values) if first in HIGHER_IS_BETTER else min(values)) if len(values) > 1 else None
        head = [f"`{row}`", ROWS[row].work, UNITS.get(first, ""), *(cell.text(first, best) for cell in cells)]
        return [head, *(["", "", UNITS[it], *(cell.text(it, None) for cell in cells)] for it in others)]

    def render(self) -> str:
        profile, machine = self.profile, self.machine
        names = [name for name in HEADINGS if any(name in it for it in self.cells.values())]
        lines = [["row", "work", "figure", *(HEADINGS[it] for it in names)], ["---"] * 3 + ["---:"] * len(names)]
        lines += [line for row in ROWS if row in self.cells for line in self.lines(row, names)]
        rounds = f"Figures are the median of {profile.rounds} rounds, with their range.\n" if profile.rounds > 1 else ""
        return (
            f"Run of {self.started}; {machine['cpus']} CPUs, {machine['mem_gb']} GiB, Linux {machine['kernel']}. "
            f"Round trips take {profile.round_trip_ms} ms and syncs {profile.sync_ms} ms.\n"
            f"Links carry {profile.fast_mbit:,} Mbit/s, and {profile.slow_mbit:,} Mbit/s in the rows with a copy, "
            f"PostgreSQL or MariaDB.\n{rounds}\n"
        ) + "\n".join(f"| {' | '.join(line)} |" for line in lines)

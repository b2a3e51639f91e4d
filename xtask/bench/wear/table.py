"""The results of a run, and their Markdown table."""

from dataclasses import dataclass, field
from typing import Any

from ..results import describe_machine

DAYS_A_YEAR = 365
HEADER = "| work | figure | PolyFS | plain | written a year, PolyFS | written a year, plain |\n|---|---|---:|---:|---:|---:|"


def number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def size(gigabytes: float | None) -> str:
    if gigabytes is None:
        return ""
    return f"{number(gigabytes / 1000)} TB" if gigabytes >= 1000 else f"{number(gigabytes)} GB"


@dataclass
class Figure:
    name: str
    polyfs: float
    plain: float | None = None
    polyfs_gb_a_year: float | None = None
    plain_gb_a_year: float | None = None

    def cells(self) -> list[str]:
        return [self.name, number(self.polyfs), number(self.plain), size(self.polyfs_gb_a_year), size(self.plain_gb_a_year)]


@dataclass
class Table:
    window_s: int
    pause_s: int
    machine: dict[str, Any] = field(default_factory=describe_machine)
    # Whether the kernel reports the loop devices as spinning disks. The nodes tag their disks by it.
    is_rotational: bool | None = None
    # Both by the name of the row.
    figures: dict[str, list[Figure]] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)

    def render(self, titles: dict[str, str]) -> str:
        lines = [HEADER]
        for row, figures in self.figures.items():
            lines += [f"| {' | '.join(['' if at else titles[row], *it.cells()])} |" for at, it in enumerate(figures)]
        lines += ["", f"Per node unless stated. Days, months and years are extrapolated from {self.window_s} s."]
        return "\n".join(lines + [f"{row} failed: {failure}" for row, failure in self.failures.items()])

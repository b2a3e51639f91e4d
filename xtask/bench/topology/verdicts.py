"""Compares the default volume's results with GlusterFS's and with the targets."""

from .. import targets
from ..targets import MISSED, Goal
from .cluster import LOCAL_COLUMN
from .rows import ROWS
from .table import HEADINGS, HIGHER_IS_BETTER, UNITS, Cell, Table, rounded

GLUSTERFS = ("glusterfs", "glusterfs-db")


def speedup(figure: str, ours: Cell, other: Cell) -> float | None:
    """How many times as fast as the other, by their medians."""
    a, b = ours.median(figure), other.median(figure)
    if a is None or not b:
        return None
    return a / b if figure in HIGHER_IS_BETTER else b / a


def conditions(goal: Goal, figure: str, cells: dict[str, Cell], ratio: float | None) -> dict[str, bool | None]:
    """Whether each alternative of the goal is met; `None` if its columns were not measured."""
    ours, found = cells["polyfs"], dict[str, bool | None]()
    value = ours.median(figure)
    if goal.ratio:
        found[f"{goal.ratio:g}"] = None if ratio is None else ratio >= goal.ratio
    if goal.of_ext4:
        share = speedup(figure, ours, cells.get(LOCAL_COLUMN, Cell()))
        measured = "" if share is None else f" (it has {share:.0%})"
        found[f"{goal.of_ext4:.0%} of ext4{measured}"] = None if share is None else share >= goal.of_ext4
    if goal.at_most:
        found[f"at most {goal.at_most:g} {UNITS[figure]}"] = value is not None and value <= goal.at_most
    if goal.at_least_figure and (other := ours.median(goal.at_least_figure)) is not None:
        found[f"at least the {rounded(figure, other)} {UNITS[goal.at_least_figure]}"] = value is not None and value >= other
    return found


def line(row: str, cells: dict[str, Cell]) -> str:
    ours = cells["polyfs"]
    figure = next((it for it in UNITS if ours.median(it) is not None), None)
    if not figure:
        return f"| `{row}` | | failed | | | | {MISSED if row in targets.TOPOLOGY else ''} |"
    ratios = {name: it for name in GLUSTERFS if (it := speedup(figure, ours, cells.get(name, Cell()))) is not None}
    better = min(ratios, key=ratios.__getitem__, default="")
    found = conditions(targets.TOPOLOGY.get(row, Goal()), figure, cells, ratios.get(better))
    verdict = "met" if any(found.values()) else MISSED if found and None not in found.values() else ""
    against = f"{HEADINGS[better]} | {ratios[better]:.2f}" if better else " | "
    return f"| `{row}` | {UNITS[figure]} | {ours.text(figure, None)} | {against} | {', or '.join(found)} | {verdict} |"


def render(table: Table) -> list[str]:
    """A table, if the default volume has results."""
    lines = [line(row, table.cells[row]) for row in ROWS if "polyfs" in table.cells.get(row, {})]
    return targets.table("| row | figure | PolyFS | against | ratio | target | |\n|---|---|---:|---|---:|---|---|", lines)

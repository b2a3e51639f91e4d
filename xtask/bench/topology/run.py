"""Runs databases, everyday programs and copies on three emulated hosts, with network and sync delays.

In each round, the filesystems run one after another on the same links, each as a new cluster. It fails if a row cannot be
measured, not if it is slow.
"""

import argparse
import itertools
import time
from collections.abc import Iterator
from dataclasses import asdict, replace

from .. import page, sandbox
from ..commands import Failure, progress
from ..options import setting, some_of
from ..results import save
from ..watchdog import time_limit
from . import verdicts
from .cluster import (
    LOCAL_COLUMN,
    PEERS,
    POLYFS_COLUMNS,
    Cluster,
    Figures,
    create_filesystem,
)
from .hosts import Hosts
from .profile import PARAMETERS, PROFILES
from .rows import ROWS
from .table import Cell, Table, rounded


def add_options(parser: argparse.ArgumentParser) -> None:
    page.add_options(parser)
    parser.add_argument("--rows", type=some_of(ROWS), default=list(ROWS), help=", ".join(ROWS))
    parser.add_argument("--peers", type=some_of(PEERS), default=list(PEERS), help=", ".join(PEERS))
    columns = parser.add_mutually_exclusive_group()
    columns.add_argument("--polyfs", type=some_of(POLYFS_COLUMNS), default=list(POLYFS_COLUMNS), help=", ".join(POLYFS_COLUMNS))
    columns.add_argument("--no-polyfs", action="store_true", help="leave out PolyFS's columns")
    parser.add_argument("--no-ext4", action="store_true", help="leave out the local disk")
    for name in PROFILES:
        parser.add_argument(f"--{name}", dest="profile", action="store_const", const=name, help=f"use the {name} profile")
    parser.add_argument(
        "--set", type=setting(PARAMETERS), action="append", default=[], metavar="NAME=N", help=", ".join(PARAMETERS)
    )


def measure_row(cluster: Cluster, row: str) -> Figures | Failure:
    filesystem = cluster.filesystem
    try:
        with time_limit(row, cluster.profile.timeout_s, filesystem.kill_clients):
            cluster.attract_leaders()
            cluster.hosts.settle()
            figures = ROWS[row].measure(cluster)
            filesystem.check()
    except Failure as error:
        return error
    return figures


def measure_rows(cluster: Cluster, rows: list[str]) -> Iterator[tuple[str, Figures | Failure]]:
    """If the cluster does not start, or does not recover from a failed row, its remaining rows fail."""
    filesystem, remaining = cluster.filesystem, list(rows)
    try:
        with time_limit("the start", cluster.profile.timeout_s, filesystem.kill_clients):
            cluster.start()
        while remaining:
            row = remaining.pop(0)
            outcome = measure_row(cluster, row)
            yield row, outcome
            if isinstance(outcome, Failure) and remaining:
                with time_limit("the restart", cluster.profile.timeout_s, filesystem.kill_clients):
                    cluster.recover()
    except Failure as error:
        yield from ((row, error) for row in remaining)
    filesystem.stop()


def measure(table: Table, options: argparse.Namespace) -> None:
    names = [*([] if options.no_polyfs else options.polyfs), *options.peers, *([] if options.no_ext4 else [LOCAL_COLUMN])]
    rows = [row for row in ROWS if row in options.rows]
    # By filesystem and row. Each replaces the table's cell at its first outcome.
    cells = {name: {row: Cell() for row in rows if ROWS[row].runs_on(name)} for name in names}
    if not any(cells.values()):
        raise Failure("the options leave nothing to measure")
    needs = [name.removesuffix("-db") for name in names] + [ROWS[row].needs for row in rows]
    home = sandbox.enter(options.disk, needs + ([] if options.no_ext4 else ["bindfs"]))
    hosts, scratch, began = Hosts(home / "mnt"), home / "scratch", time.monotonic()
    scratch.mkdir()
    for number, name in itertools.product(range(1, table.profile.rounds + 1), names):
        if not (remaining := [row for row, cell in cells[name].items() if not cell.failure]):
            continue
        progress(f"{time.monotonic() - began:.0f} s: starting {name} for round {number}")
        cluster = Cluster(create_filesystem(name, number, home, options.binary), hosts, table.profile, scratch)
        for row, outcome in measure_rows(cluster, remaining):
            cell = table.cells.setdefault(row, {})[name] = cells[name][row]
            if isinstance(outcome, Failure):
                text = cell.failure = str(outcome)
            else:
                cell.rounds.append(outcome)
                text = ", ".join(f"{figure} {rounded(figure, value)}" for figure, value in outcome.items())
            save(asdict(table), options.out)
            progress(f"{time.monotonic() - began:.0f} s: {row} on {name}: {text}")


def main(options: argparse.Namespace) -> bool:
    if options.add or options.report:
        if options.profile or options.set:
            raise Failure(f"--add and --report use the profile in {options.out}; omit the profile and --set")
        table = Table.read(options.out)
    else:
        table = Table(replace(PROFILES[options.profile or "quick"], **dict(options.set)))
    if not options.report:
        measure(table, options)
    print(table.render(), *verdicts.render(table), *table.failures(), sep="\n\n")
    page.publish("topology", table.render(), options)
    return bool(table.failures())

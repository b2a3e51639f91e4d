"""Runs databases and copies on three emulated hosts, with network and sync delays.

The filesystems run one after another on the same links. It fails if a row cannot be measured, not if it is slow.
"""

import argparse
import time
from collections.abc import Iterator
from dataclasses import asdict, replace

from .. import page, sandbox
from ..commands import Failure, progress
from ..options import setting, some_of
from ..results import save
from ..watchdog import time_limit
from .cluster import PEERS, Cluster, create_filesystem
from .hosts import Hosts
from .profile import PARAMETERS, PROFILES
from .rows import ROWS
from .table import Cell, Table


def add_options(parser: argparse.ArgumentParser) -> None:
    page.add_options(parser)
    parser.add_argument("--rows", type=some_of(ROWS), default=list(ROWS), help=", ".join(ROWS))
    parser.add_argument("--peers", type=some_of(PEERS), default=list(PEERS), help=", ".join(PEERS))
    parser.add_argument("--no-polyfs", action="store_true", help="measure only the peers")
    for name in PROFILES:
        parser.add_argument(f"--{name}", dest="profile", action="store_const", const=name, help=f"use the {name} profile")
    parser.add_argument(
        "--set", type=setting(PARAMETERS), action="append", default=[], metavar="NAME=N", help=", ".join(PARAMETERS)
    )


def measure_row(cluster: Cluster, row: str) -> Cell:
    cell, filesystem = Cell(), cluster.filesystem
    try:
        for _ in range(cluster.profile.rounds):
            with time_limit(row, cluster.profile.timeout_s, filesystem.kill_clients):
                cluster.hosts.settle()
                cell.rounds.append(ROWS[row].measure(cluster))
                filesystem.check()
    except Failure as error:
        cell.failure = str(error)
    return cell


def measure_rows(cluster: Cluster, rows: list[str]) -> Iterator[tuple[str, Cell]]:
    """If the cluster does not start, or does not recover from a failed row, its remaining rows fail."""
    filesystem, remaining = cluster.filesystem, list(rows)
    try:
        with time_limit("the start", cluster.profile.timeout_s, filesystem.kill_clients):
            cluster.start()
        while remaining:
            row = remaining.pop(0)
            cell = measure_row(cluster, row)
            yield row, cell
            if cell.failure and remaining:
                with time_limit("the restart", cluster.profile.timeout_s, filesystem.kill_clients):
                    cluster.recover()
    except Failure as error:
        yield from ((row, Cell(failure=str(error))) for row in remaining)
    filesystem.stop()


def measure(table: Table, options: argparse.Namespace) -> None:
    names = options.peers if options.no_polyfs else ["polyfs", *options.peers]
    rows = [row for row in ROWS if row in options.rows]
    if not names or not rows:
        raise Failure("the options leave nothing to measure")
    home = sandbox.enter(options.disk, [name.removesuffix("-db") for name in names] + [ROWS[row].needs for row in rows])
    hosts, scratch, began = Hosts(home / "mnt"), home / "scratch", time.monotonic()
    scratch.mkdir()
    for name in names:
        progress(f"{time.monotonic() - began:.0f} s: starting {name}")
        cluster = Cluster(create_filesystem(name, home, options.binary), hosts, table.profile, scratch)
        for row, cell in measure_rows(cluster, rows):
            table.cells.setdefault(row, {})[name] = cell
            save(asdict(table), options.out)
            outcome = cell.failure or ", ".join(f"{figure} {cell.text(figure, None)}" for figure in cell.rounds[0])
            progress(f"{time.monotonic() - began:.0f} s: {row} on {name}: {outcome}")


def main(options: argparse.Namespace) -> bool:
    if options.add or options.report:
        if options.profile or options.set:
            raise Failure(f"--add and --report use the profile in {options.out}; omit the profile and --set")
        table = Table.read(options.out)
    else:
        table = Table(replace(PROFILES[options.profile or "quick"], **dict(options.set)))
    if not options.report:
        measure(table, options)
    print(table.render(), *table.failures(), sep="\n")
    page.publish("topology", table.render(), options)
    return bool(table.failures())

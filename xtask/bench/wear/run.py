"""Measures what light, steady work costs the disk and link of each of three nodes, beside a plain filesystem.

Each row has a new cluster with TLS. It fails if a row cannot be measured or reads wrong data, not if a figure is high.
"""

import argparse
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial

from .. import sandbox
from ..commands import Failure, progress
from ..options import pattern, positive
from ..results import save
from ..topology.hosts import Hosts
from ..watchdog import time_limit
from . import aged, steady
from .cluster import PLAIN, Cluster
from .loads import log_line, sqlite_commit
from .table import Figure, Table

# What a row may take beyond its warm-up, window and pause.
PATIENCE_SECONDS = 600


@dataclass(frozen=True)
class Row:
    title: str
    measure: Callable[[Cluster, argparse.Namespace], list[Figure]]
    filesystem: str = "ext4"


ROWS = {
    "log": Row("a 100-byte log line a second", partial(steady.loaded, log_line)),
    "log-btrfs": Row("a 100-byte log line a second, on btrfs", partial(steady.loaded, log_line), "btrfs"),
    "sqlite": Row("a SQLite commit a second", partial(steady.loaded, sqlite_commit)),
    "aged": Row(f"an aged {aged.FILE_MIB} MiB file", aged.measure),
    "idle": Row("idle traffic", steady.idle),
}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", type=pattern, default="", metavar="REGEX", help=f"the matching rows of {', '.join(ROWS)}")
    parser.add_argument("--seconds", type=positive, default=120, help="the window (120); a load warms up for half as long")
    parser.add_argument("--pause", type=positive, default=90, help="the seconds between the reads of the aged file (90)")


def main(options: argparse.Namespace) -> bool:
    rows = {name: row for name, row in ROWS.items() if options.only.search(name)}
    if not rows:
        raise Failure(f"no row matches {options.only.pattern!r}; choose from {', '.join(ROWS)}")
    home = sandbox.enter(options.disk, [row.filesystem for row in rows.values()])
    Hosts(home / "mnt")
    table = Table(options.seconds, options.pause)
    for name, row in rows.items():
        progress(f"measuring {name}")
        cluster = None
        try:
            cluster = Cluster(name, home, options.binary, row.filesystem)
            table.is_rotational = cluster.disks[PLAIN].is_rotational()
            with time_limit(name, PATIENCE_SECONDS + 2 * options.seconds + options.pause, cluster.kill_clients):
                cluster.start_servers()
                table.figures[name] = row.measure(cluster, options)
        except Failure as error:
            table.failures[name] = str(error)
            progress(f"{name} failed: {error}")
        save(asdict(table), options.out)
        if cluster:
            cluster.stop()
    print(table.render({name: row.title for name, row in rows.items()}))
    return bool(table.failures)

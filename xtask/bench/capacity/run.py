"""Measures how costs grow with regions, file data and files, each at two sizes ten times apart.

The nodes' data files discard zeros. It fails if a call fails or the cluster is unavailable.
"""

import argparse

from .. import sandbox
from ..commands import progress
from ..options import positive, some_of
from ..results import save
from . import data, files, regions
from .cluster import Cluster, Figures

PARTS = {
    "regions": (regions.grow, regions.measure),
    "mebibytes": (data.grow, data.measure),
    "files": (files.grow, files.measure),
}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", type=some_of(PARTS), default=list(PARTS), help=f"some of {', '.join(PARTS)}")
    parser.add_argument("--regions", type=positive, default=4000, help="the larger number of regions")
    parser.add_argument("--mebibytes", type=positive, default=40960, help="the larger amount of file data")
    parser.add_argument("--files", type=positive, default=3_000_000, help="the larger number of files")
    parser.add_argument("--larger-only", action="store_true", help="skip the smaller size")
    parser.add_argument("--seek", type=positive, nargs="?", const=8, default=0, metavar="MS", help="add a seek time (8 ms)")


def table(part: str, columns: dict[int, Figures]) -> str:
    rows = [[part, *(f"{size:,}" for size in columns)], ["---", *("---:" for _ in columns)]]
    for name in next(iter(columns.values()), {}):
        rows.append([name, *(f"{round(it[name], 2):,}" if name in it else "" for it in columns.values())])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def main(options: argparse.Namespace) -> bool:
    cluster = Cluster(sandbox.enter(options.disk, []), options.binary)
    results: dict[str, dict[int, Figures]] = {}
    for part in options.only:
        (grow, measure), larger = PARTS[part], getattr(options, part)
        columns = results[part] = {}
        cluster.data = cluster.data.with_name(part)
        cluster.data.mkdir()
        cluster.start()
        try:
            for size in [larger] if options.larger_only else [larger // 10, larger]:
                progress(f"growing to {size:,} {part}")
                grow(cluster, size)
                cluster.set_seek_time(options.seek)
                measure(cluster, columns.setdefault(size, {}))
                cluster.set_seek_time(0)
                cluster.check()
                save(results, options.out)
        finally:
            print(table(part, columns), flush=True)
        cluster.stop()
    return any(figures.get("failures") for columns in results.values() for figures in columns.values())

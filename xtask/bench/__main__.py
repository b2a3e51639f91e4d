"""Runs a benchmark as root on Debian, in namespaces of its own. `cargo xtask bench` calls this."""

import argparse
import os
import shutil
import sys
from pathlib import Path

from . import compare, faults, idle, ratios
from .capacity import run as capacity
from .commands import Failure
from .counts import measure
from .options import executable
from .topology import run as topology
from .wear import run as wear


def main() -> int:
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--binary", type=executable, help="the polyfs binary")
    common.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="a directory on the disk to measure")
    common.add_argument("--out", type=Path, help="write the results to this JSON file")
    common.set_defaults(report=False, add=False)
    parser = argparse.ArgumentParser(prog="bench", description=__doc__)
    tools = parser.add_subparsers(required=True)
    for name, description, add_options, run in (
        ("compare", compare.__doc__, compare.add_options, compare.main),
        ("ratios", ratios.__doc__, ratios.add_options, ratios.main),
        ("counts", measure.__doc__, measure.add_options, measure.main),
        ("idle", idle.__doc__, idle.add_options, idle.main),
        ("faults", faults.__doc__, faults.add_options, faults.main),
        ("capacity", capacity.__doc__, capacity.add_options, capacity.main),
        ("topology", topology.__doc__, topology.add_options, topology.main),
        ("wear", wear.__doc__, wear.add_options, wear.main),
    ):
        summary = (description or "").partition("\n")[0]
        tool = tools.add_parser(name, parents=[common], help=summary, description=description)
        add_options(tool)
        tool.set_defaults(run=run)
    options = parser.parse_args()
    measures = not options.report
    if measures and not options.binary:
        parser.error("--binary is required")
    if (options.report or options.add) and not (options.out and options.out.is_file()):
        parser.error("--report and --add need --out with the results of an earlier run")
    for directory in [options.disk] + ([options.out.parent] if options.out else []):
        if not directory.is_dir():
            parser.error(f"{directory} is not a directory")
    if measures and os.geteuid() != 0:
        parser.error("mounting and dropping caches needs root")
    if measures and not options.add and options.out and options.out.is_file():
        shutil.copyfile(options.out, options.out.with_name(f"{options.out.name}.old"))
    try:
        return int(options.run(options))
    except Failure as failure:
        print(f"error: {failure}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())

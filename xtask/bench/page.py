"""Prints a Markdown table, and puts it into docs/reference/performance.md."""

import argparse
from pathlib import Path

from .commands import Failure

PAGE = Path(__file__).parents[2] / "docs/reference/performance.md"
END = "<!-- end -->\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--add", action="store_true", help="add to the results in --out instead of replacing them")
    parser.add_argument("--report", action="store_true", help="measure nothing: print the table of the results in --out")
    parser.add_argument("--write", action="store_true", help="put the table into docs/reference/performance.md")


def publish(tool: str, text: str, options: argparse.Namespace) -> None:
    print(text, flush=True)
    if options.write:
        begin = f"<!-- begin: cargo xtask bench {tool} --write -->\n"
        before, _, rest = PAGE.read_text().partition(begin)
        _, end, after = rest.partition(END)
        if not end:
            raise Failure(f"{PAGE} lacks the lines {begin.strip()} and {END.strip()}")
        PAGE.write_text(f"{before}{begin}\n{text}\n\n{END}{after}")

"""Puts a Markdown table into the manual."""

import argparse
from pathlib import Path

from .commands import Failure

DOCS = Path(__file__).parents[2] / "docs"
PAGES = {
    "topology": DOCS / "reference/performance.md",
    "ratios": DOCS / "reference/performance.md",
    "counts": DOCS / "development/benchmarks.md",
}
END = "<!-- end -->\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--add", action="store_true", help="add to the results in --out instead of replacing them")
    parser.add_argument("--report", action="store_true", help="measure nothing: print the table of the results in --out")
    parser.add_argument("--write", action="store_true", help="put the table into the manual")


def publish(tool: str, text: str, options: argparse.Namespace) -> None:
    if options.write:
        page = PAGES[tool]
        begin = f"<!-- begin: cargo xtask bench {tool} --write -->\n"
        before, _, rest = page.read_text().partition(begin)
        _, end, after = rest.partition(END)
        if not end:
            raise Failure(f"{page} lacks the lines {begin.strip()} and {END.strip()}")
        page.write_text(f"{before}{begin}\n{text}\n\n{END}{after}")

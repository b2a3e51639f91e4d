"""Makes a tree of source files, as a tar file and a bare git repository."""

import itertools
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from ..commands import Failure, run

GIT = ("git", "-c", "user.name=bench", "-c", "user.email=bench@example.org", "-c", "safe.directory=*")
FILE_BYTES_MAX = 1 << 20
HEADERS = Path("/usr/include")


@dataclass(frozen=True)
class Tree:
    # It contains the directory `tree`.
    tar: Path
    repository: Path
    # The same directory, with a .git.
    checkout: Path


def walk(source: Path) -> Iterator[Path]:
    for directory, subdirectories, names in os.walk(source):
        subdirectories.sort()
        yield from (Path(directory, name) for name in sorted(names))


def choose(source: Path, count: int, suffix: str = "") -> list[Path]:
    """The first `count` files of `source` with this suffix, each directory before its subdirectories."""
    named = (path for path in walk(source) if path.name.endswith(suffix))
    small = (path for path in named if not path.is_symlink() and path.is_file() and path.stat().st_size <= FILE_BYTES_MAX)
    chosen = list(itertools.islice(small, count))
    if len(chosen) < count:
        raise Failure(f"{source} has only {len(chosen)} of {count} files; lower tree_files, or choose another with --tree")
    return chosen


def make(scratch: Path, source: Path, count: int) -> Tree:
    """A tree of `count` files of `source`. Later calls reuse the result."""
    base = scratch / f"tree-{count}"
    tree = Tree(base / "tree.tar", base / "tree.git", base / "tree")
    if tree.repository.exists():
        return tree
    for path in choose(source, count):
        copy = tree.checkout / path.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)
    run("tar", "-C", base, "-cf", tree.tar, "tree")
    for words in (["init"], ["add", "--all"], ["commit", "-m", "tree"], ["clone", "--bare", ".", str(tree.repository)]):
        run(*GIT, *words, cwd=tree.checkout)
    return tree

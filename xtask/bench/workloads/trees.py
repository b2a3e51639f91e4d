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


@dataclass(frozen=True)
class Tree:
    # It contains the directory `tree`.
    tar: Path
    repository: Path


def walk(source: Path) -> Iterator[Path]:
    for directory, subdirectories, names in os.walk(source):
        subdirectories.sort()
        yield from (Path(directory, name) for name in sorted(names))


def make(scratch: Path, source: Path, count: int) -> Tree:
    """The first `count` files of `source`, each directory before its subdirectories. Later calls reuse the result."""
    base = scratch / f"tree-{count}"
    tree = Tree(base / "tree.tar", base / "tree.git")
    if tree.repository.exists():
        return tree
    small = (path for path in walk(source) if not path.is_symlink() and path.is_file() and path.stat().st_size <= FILE_BYTES_MAX)
    chosen = list(itertools.islice(small, count))
    if len(chosen) < count:
        raise Failure(f"{source} has only {len(chosen)} of {count} files; choose another with --tree")
    for path in chosen:
        copy = base / "tree" / path.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)
    run("tar", "-C", base, "-cf", tree.tar, "tree")
    for words in (["init"], ["add", "--all"], ["commit", "-m", "tree"], ["clone", "--bare", ".", str(tree.repository)]):
        run(*GIT, *words, cwd=base / "tree")
    return tree

"""Rows that time an everyday program on a tree of source files.

Each program first runs on the machine's own disk. That loads its code, and leaves the tree that every filesystem must have.
"""

import shutil
import stat
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from ..commands import Failure, Word, run
from ..workloads import archives, trees
from .cluster import Cluster, Figures
from .files import milliseconds


def source_tree(cluster: Cluster) -> trees.Tree:
    return trees.make(cluster.scratch, trees.HEADERS, cluster.profile.tree_files)


def tar(cluster: Cluster, _: Path) -> list[Word]:
    return ["tar", "-xf", source_tree(cluster).tar]


def rsync(cluster: Cluster, _: Path) -> list[Word]:
    return ["rsync", "-a", "--exclude=.git", source_tree(cluster).checkout, "."]


def remove(cluster: Cluster, directory: Path) -> list[Word]:
    run(*tar(cluster, directory), cwd=directory)
    return ["rm", "-r", "tree"]


def chown(cluster: Cluster, directory: Path) -> list[Word]:
    run(*tar(cluster, directory), cwd=directory)
    return ["chown", "-R", "nobody:nogroup", "tree"]


def git_clone(cluster: Cluster, _: Path) -> list[Word]:
    """Receives one pack, as from a server."""
    repository = source_tree(cluster).repository
    run(*trees.GIT, "-C", repository, "repack", "-dq")
    return [*trees.GIT, "clone", "-q", "--no-local", repository, "tree"]


def pip_install(cluster: Cluster, _: Path) -> list[Word]:
    wheel = archives.wheel(cluster.scratch, cluster.profile.tree_files)
    options = ["--no-index", "--no-cache-dir", "--disable-pip-version-check", "--ignore-installed"]
    return [sys.executable, "-m", "pip", "--isolated", "install", *options, "--prefix=.", wheel]


def npm_install(cluster: Cluster, directory: Path) -> list[Word]:
    shutil.copy(archives.npm_project(cluster.scratch, cluster.profile.tree_files), directory)
    cache = tempfile.mkdtemp(dir=cluster.scratch)
    return ["npm", "install", "--offline", "--no-audit", "--no-fund", "--no-update-notifier", f"--cache={cache}"]


@dataclass(frozen=True)
class Job:
    # Prepares an empty directory, and returns the command to run in it.
    prepare: Callable[[Cluster, Path], list[Word]]
    # Patterns for the files whose content depends on the time or the directory. They must only exist and have content.
    varying: tuple[str, ...] = ()
    keeps_mtimes: bool = False

    def describe(self, root: Path) -> dict[str, object]:
        """By relative path, everything that must be the same on all filesystems."""
        entries: dict[str, object] = {}
        for path in root.rglob("*"):
            name, status = str(path.relative_to(root)), path.lstat()
            content = path.read_bytes() if stat.S_ISREG(status.st_mode) else b""
            is_varying = any(fnmatch(name, pattern) for pattern in self.varying)
            mtime = int(status.st_mtime) if self.keeps_mtimes else None
            entries[name] = (status.st_mode, status.st_uid, status.st_gid, mtime, bool(content) if is_varying else content)
        return entries

    def reference(self, cluster: Cluster) -> Path:
        reference = cluster.scratch / f"reference-{self.prepare.__name__}"
        if not reference.exists():
            partial = Path(tempfile.mkdtemp(dir=cluster.scratch))
            run(*self.prepare(cluster, partial), cwd=partial)
            partial.rename(reference)
        return reference

    def measure(self, cluster: Cluster) -> Figures:
        """One mount prepares the directory, a second runs the command, and a third checks the result."""
        expected, directory = self.describe(self.reference(cluster)), cluster.new_directory()
        command = self.prepare(cluster, directory)
        cluster.start_cold()
        with cluster.fast_links():
            elapsed = milliseconds(lambda: run(*command, cwd=directory, timeout=cluster.profile.timeout_s))
        cluster.remount()
        found = self.describe(directory)
        if wrong := sorted(name for name in expected | found if expected.get(name) != found.get(name)):
            raise Failure(f"{len(wrong)} entries differ from the result on the local disk: {', '.join(wrong[:3])}")
        return {"ms": elapsed}


TAR = Job(tar, keeps_mtimes=True)
RSYNC = Job(rsync, keeps_mtimes=True)
REMOVE = Job(remove)
CHOWN = Job(chown, keeps_mtimes=True)
GIT_CLONE = Job(git_clone, ("tree/.git/index", "tree/.git/logs/*"))
PIP_INSTALL = Job(pip_install, ("*.pyc",))
NPM_INSTALL = Job(npm_install, ("*package-lock.json",))

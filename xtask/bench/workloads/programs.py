"""Everyday programs on a tree of source files, and dbench."""

import re
import shutil

from ..commands import Failure, run
from . import trees
from .target import Target


def source_tree(target: Target) -> trees.Tree:
    return trees.make(target.setup.scratch, target.setup.tree, target.profile.tree_files)


def tree(target: Target) -> None:
    tar, directory = source_tree(target).tar, target.empty_directory("w")
    original, copy = directory / "tree", directory / "copy"
    target.time("untar", "tar", "-C", directory, "-xf", tar)
    target.time("cp -a", "cp", "-a", original, copy)
    target.make_cold()
    for metric in ("grep -r cold", "grep -r again"):
        target.time(metric, "grep", "-rc", "zzqq9", original, accept=(0, 1))
    target.make_cold()
    target.time("find + stat cold", "find", copy, "-printf", r"%s %m\n")
    run("diff", "-rq", original, copy, timeout=target.profile.cmd_timeout)
    target.time("rm -rf", "rm", "-rf", copy)
    shutil.rmtree(directory)


def git(target: Target) -> None:
    if "git" not in target.prepared:
        run("cp", "-rT", source_tree(target).repository, target.empty_directory("src.git"))
        target.prepared.add("git")
    clone = target.empty_directory("git") / "clone"
    target.time("git clone --local", *trees.GIT, "clone", "-q", "--local", target.directory / "src.git", clone)
    status = (*trees.GIT, "-C", clone, "status", "--porcelain")
    target.time("git status", *status)
    target.make_cold()
    target.time("git status cold", *status)
    shutil.rmtree(clone)


def dbench(target: Target) -> None:
    directory = target.empty_directory("dbench")
    measured = target.measure("dbench", "-c", "/usr/share/dbench/client.txt", "-D", directory, "-t", target.profile.dbench_s, 4)
    found = re.search(r"Throughput ([\d.]+) MB/sec", measured.output)
    if not found or float(found[1]) == 0:
        raise Failure(f"dbench printed no throughput: {measured.output[-200:]}")
    target.record("dbench 4 clients", float(found[1]), "MB/s", measured)
    shutil.rmtree(directory)

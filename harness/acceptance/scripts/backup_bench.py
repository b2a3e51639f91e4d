"""Compares backups with restic on a mount.

Usage: backup_bench.py BINARY TOOLS all|counts DATABASE_MIB FILES...

It runs as testkit/cluster.py describes. With `counts`, the times are printed but not checked.
POLYFS_BACKUP_BENCH="16 100 200" replaces the sizes. A missed target or a failed step
fails the run only at its end.
"""

import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from backups import KEY, MIB
from testkit.checks import passed
from testkit.cluster import BINARY, CASE, SIZES, TOOLS, Cluster, main, run

DATABASE_MIB, *FILES = map(int, os.getenv("POLYFS_BACKUP_BENCH", "").split() or SIZES)
PAGE = 8192
SEGMENT_MIB = 1024
# restic would take minutes to restore more.
COMPARED_FILES = min(1000, *FILES)
MEMORY_MAX = 200_000_000
failures: list[str] = []


class Run(NamedTuple):
    seconds: float
    memory: int
    output: str


def measure(*command: str) -> Run:
    # The write-back of an earlier step must not slow this one.
    os.sync()
    started = time.monotonic()
    done = subprocess.run(
        ["/usr/bin/time", "-f%M", "-omemory", *command],
        capture_output=True,
        text=True,
        check=False,
    )
    seconds = time.monotonic() - started
    assert done.returncode == 0, f"{done.stderr[-300:]} in {command}"
    return Run(seconds, int(Path("memory").read_text()) * 1024, done.stdout)


def polyfs(words: str) -> Run:
    done = measure(BINARY, *f"backup {words} {KEY} --json".split())
    require(done.memory <= MEMORY_MAX, f"{words}: {done.memory // 10**6} MB")
    return done


def restic(words: str) -> Run:
    flags = "-q -r out/restic --cache-dir out/cache --password-file passphrase"
    return measure(f"{TOOLS}/bin/restic", *f"{flags} {words}".split())


def require(condition: bool, failure: str) -> None:
    if not condition:
        failures.append(failure)


@contextlib.contextmanager
def recording_failure(step: str) -> Iterator[None]:
    try:
        yield
    except (AssertionError, OSError, subprocess.SubprocessError) as error:
        failures.append(f"{step}: {error!r:.500}")


def report(figure: str) -> None:
    print(f"figure {figure}", flush=True)


def compare(what: str, ours: Run, theirs: Run, factor: int = 1) -> None:
    ratio = theirs.seconds / ours.seconds
    own, other = (
        f"{it.seconds:.2f} s and {it.memory // 10**6} MB" for it in [ours, theirs]
    )
    report(f"{what}: {own}, restic {other}, {ratio:.2f} times as fast")
    require(CASE == "counts" or ratio >= factor, f"{what}: {ratio:.2f} < {factor}")


def compare_backups(cluster: Cluster, what: str, factor: int = 1) -> Run:
    """restic gets a new mount, so that it too reads from the cluster."""
    cluster.unmount("data")
    root = cluster.mount("data").root
    ours = polyfs("create data out/polyfs")
    compare(what, ours, restic(f"backup {root}"), factor)
    return ours


def compare_restores(cluster: Cluster, what: str) -> None:
    """Both write to a new volume with durable metadata."""
    ours = polyfs("restore out/polyfs --to-volume ours")
    root = cluster.create("theirs").root
    theirs = restic(f"restore latest --target {root}")
    # restic leaves the last writes to the mount.
    seconds = theirs.seconds + measure_sync(root)
    compare(what, ours, theirs._replace(seconds=seconds))
    subprocess.check_call(["diff", "-rq", "mnt/data", cluster.mount("ours").root])


def measure_sync(root: Path) -> float:
    started = time.monotonic()
    run(f"sync {root}")
    return time.monotonic() - started


def page() -> bytes:
    """Compresses to about half."""
    return random.randbytes(PAGE // 2) + bytes(PAGE // 2)


def check_database(cluster: Cluster, mebibytes: int) -> None:
    root, what = cluster.create("data").root, f"database of {mebibytes} MiB"
    for first in range(0, mebibytes, SEGMENT_MIB):
        with open(root / str(first // SEGMENT_MIB), "wb", MIB) as file:
            pages = min(SEGMENT_MIB, mebibytes - first) * MIB // PAGE
            file.writelines(page() for _ in range(pages))
    restic("init")
    compare_backups(cluster, f"{what}, first backup")
    size = mebibytes * MIB
    segments = {int(it.name): os.open(it, os.O_WRONLY) for it in root.iterdir()}
    for number in random.sample(range(size // PAGE), size // PAGE // 100):
        segment, offset = divmod(number * PAGE, SEGMENT_MIB * MIB)
        os.pwrite(segments[segment], page(), offset)
    for descriptor in segments.values():
        os.close(descriptor)
    done = json.loads(compare_backups(cluster, f"{what}, 1% changed", 5).output)
    read, sent = (100 * done[key] / size for key in ["read_bytes", "sent_bytes"])
    figure = f"{what}, 1% changed: read {read:.2f}%, sent {sent:.2f}%"
    report(figure)
    require(max(read, sent) <= 3, figure)
    compare_restores(cluster, f"{what}, restore")


def populate(cluster: Cluster, count: int) -> None:
    root = cluster.create("data", "--metadata deferred").root
    for number in range(count):
        directory = root / str(number // 100)
        if number % 100 == 0:
            directory.mkdir()
        size = 2_500_000 if number % 5000 == 0 else 90 if number % 10 else 20_000
        (directory / str(number)).write_bytes(random.randbytes(size))
    run(f"sync {root}")


def check_files(cluster: Cluster, count: int) -> None:
    populate(cluster, count)
    restic("init")
    compare_backups(cluster, f"{count} files, first backup")
    compare_restores(cluster, f"{count} files, restore")


def check_memory(cluster: Cluster, count: int) -> None:
    populate(cluster, count)
    runs, what = {}, f"{count} files"
    runs["first backup"] = polyfs("create data out/polyfs")
    runs["restore"] = polyfs("restore out/polyfs --to-volume ours")
    runs["unchanged"] = polyfs("create data out/polyfs")
    runs["restore to a directory"] = polyfs("restore out/polyfs --to-dir out/tree")
    runs["verify"] = polyfs("verify out/polyfs")
    figures = (
        f"{name} {it.memory // 10**6} MB in {it.seconds:.1f} s"
        for name, it in runs.items()
    )
    report(f"{what}: {', '.join(figures)}")
    assert sum(len(names) for _, _, names in os.walk("out/tree")) == count


def benchmark() -> None:
    steps: list[tuple[Callable[[Cluster, int], None], int]]
    steps = [(check_database, DATABASE_MIB), (check_files, COMPARED_FILES)]
    steps += [(check_memory, it) for it in FILES]
    for number, (step, size) in enumerate(steps, 1):
        name = f"{step.__name__.removeprefix('check_')} {size}"
        os.mkdir("out")
        # A new cluster has no work left from the previous step.
        cluster = Cluster(number)
        with recording_failure(name):
            step(cluster, size)
            passed(name)
        with recording_failure(f"after {name}"):
            cluster.destroy()
        shutil.rmtree("out")
    if failures:
        sys.exit(f"missed: {'; '.join(failures)}")


if __name__ == "__main__":
    main(**{CASE: benchmark})

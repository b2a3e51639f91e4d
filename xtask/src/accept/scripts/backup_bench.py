"""Compares backups with restic on a mount.

Usage: backup_bench.py BINARY TOOLS all|counts DATABASE_MIB FILES...

It runs like mirrors.py. With `counts`, the times are printed but not checked.
"""

import json
import os
import random
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any, NamedTuple

from backups import KEY, MIB, Cluster, main
from mirror_targets import Tree
from mirrors import BINARY, CASE, SIZES, TOOLS, passed, populate, run

PAGE = 8192
SEGMENT_MIB = 1024
MEMORY_MAX = 200_000_000
failures: list[str] = []


class Run(NamedTuple):
    seconds: float
    memory: int
    output: str


def measure(program: str, words: str) -> Run:
    command = ["/usr/bin/time", "-f%M", "-omemory", program, *words.split()]
    started = time.monotonic()
    output = subprocess.check_output(command, text=True)
    seconds = time.monotonic() - started
    return Run(seconds, int(Path("memory").read_text()) * 1024, output)


def polyfs(words: str) -> Run:
    done = measure(BINARY, f"backup {words} {KEY} --json")
    require(done.memory <= MEMORY_MAX, f"{words}: {done.memory} bytes of memory")
    return done


def restic(name: str, words: str) -> Run:
    flags = f"-q -r restic-{name} --cache-dir cache --password-file passphrase"
    return measure(f"{TOOLS}/bin/restic", f"{flags} {words}")


def require(condition: bool, failure: str) -> None:
    if not condition:
        failures.append(failure)


def compare(what: str, ours: Run, theirs: Run, factor: int = 1) -> None:
    ratio = theirs.seconds / ours.seconds
    figures = f"{ours.seconds:.1f} s, restic {theirs.seconds:.1f} s"
    print(f"figure {what}: {figures}, {ours.memory // 10**6} MB", flush=True)
    require(CASE == "counts" or ratio >= factor, f"{what}: {figures}")


def back_up(cluster: Cluster, name: str, what: str, factor: int = 1) -> Any:
    """restic gets a new mount, so that it too reads from the cluster."""
    cluster.unmount(name)
    root = cluster.mount(name).root
    ours = polyfs(f"create {name} polyfs-{name}")
    compare(f"{name}, {what}", ours, restic(name, f"backup {root}"), factor)
    return json.loads(ours.output)


def restore(cluster: Cluster, name: str) -> None:
    """Both write to a new volume."""
    ours = polyfs(f"restore polyfs-{name} --to-volume {name}-ours")
    root = cluster.create(f"{name}-theirs").root
    theirs = restic(name, f"restore latest --target {root}")
    compare(f"{name}, restore", ours, theirs)
    restored = cluster.mount(f"{name}-ours").root
    subprocess.check_call(["diff", "-r", f"mnt/{name}", restored])
    for volume in [name, f"{name}-ours", f"{name}-theirs"]:
        cluster.unmount(volume)
        run(f"volume remove {volume} --now")
    for program in ["polyfs", "restic"]:
        shutil.rmtree(f"{program}-{name}")


def page() -> bytes:
    """Compresses to about half."""
    return random.randbytes(PAGE // 2) + bytes(PAGE // 2)


def check_database(cluster: Cluster, mebibytes: int) -> None:
    tree: Tree = cluster.create("db")
    for number in range(mebibytes):
        with open(tree.root / str(number // SEGMENT_MIB), "ab") as file:
            file.write(b"".join(page() for _ in range(MIB // PAGE)))
    restic("db", "init")
    back_up(cluster, "db", "first")
    size = mebibytes * MIB
    for number in random.sample(range(size // PAGE), size // PAGE // 100):
        segment, offset = divmod(number * PAGE, SEGMENT_MIB * MIB)
        descriptor = os.open(tree.root / str(segment), os.O_WRONLY)
        os.pwrite(descriptor, page(), offset)
        os.close(descriptor)
    done = back_up(cluster, "db", "1% of random pages", 5)
    read, sent = (100 * done[key] / size for key in ["read_bytes", "sent_bytes"])
    print(f"figure read {read:.2f}%, sent {sent:.2f}%")
    require(max(read, sent) <= 3, f"read {read}%, sent {sent}%")
    restore(cluster, "db")
    passed(f"a database of {mebibytes} MiB")


def check_files(cluster: Cluster, count: int) -> None:
    name = f"files-{count}"
    populate(cluster.create(name, "--metadata deferred"), count)
    restic(name, "init")
    back_up(cluster, name, "first")
    back_up(cluster, name, "unchanged", 0)
    restore(cluster, name)
    passed(f"{count} files")


def benchmark() -> None:
    cluster = Cluster(1)
    check_database(cluster, int(SIZES[0]))
    for count in SIZES[1:]:
        check_files(cluster, int(count))
    assert not failures, failures


if __name__ == "__main__":
    main(benchmark)

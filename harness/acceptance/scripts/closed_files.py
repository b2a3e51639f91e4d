"""Kills the worker of a mount just after files were closed, renamed and removed, on each kind of volume.

Usage: closed_files.py BINARY WAYPOINT NODE_PID EMPTY_DIRECTORY
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from testkit.processes import crash, paused, worker

BINARY, WAYPOINT, NODE, SCRATCH = sys.argv[1], sys.argv[2], int(sys.argv[3]), Path(sys.argv[4])
VOLUMES = {
    "shared": "",
    "deferred": "--metadata deferred",
    "exclusive": "--exclusive",
    "durable": "--exclusive --metadata durable",
}
LIMIT = 60
Files = dict[str, bytes]


def polyfs(*words: str | Path) -> list[str | Path]:
    return [BINARY, *words, "--waypoint", WAYPOINT]


@contextmanager
def mounted(volume: str, *flags: str) -> Iterator[tuple[Path, subprocess.Popen[str]]]:
    point = SCRATCH / "".join((volume, *flags))
    point.mkdir()
    command = polyfs("mount", point, "--volume", volume, "--wait", str(LIMIT), *flags)
    keeper = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert keeper.stdout and keeper.stdout.readline().startswith("mounted")
        yield point, keeper
        keeper.terminate()
        assert keeper.wait(LIMIT) == 0, f"the mount of {volume} reports a failure"
    finally:
        if keeper.poll() is None:
            keeper.kill()
            subprocess.run(["umount", "-flci", point], check=False)


def write(directory: Path, sizes: list[int]) -> Files:
    files = {f"f{number}": os.urandom(size) for number, size in enumerate(sizes)}
    for name, data in files.items():
        (directory / name).write_bytes(data)
    (directory / "f0").rename(directory / "f1")
    files["f1"] = files.pop("f0")
    (directory / "f2").unlink()
    del files["f2"]
    return files


def check(directory: Path, files: Files) -> None:
    found = {path.name: path.read_bytes() for path in directory.iterdir()}
    damaged = sorted(name for name in {*found, *files} if found.get(name) != files.get(name))
    assert not damaged, f"{directory}: {len(damaged)} of {len(files)} files are damaged: {damaged}"


def survives_a_crash(volume: str) -> None:
    subprocess.run(polyfs("volume", "create", volume, *VOLUMES[volume].split()), check=True)
    with mounted(volume) as (point, keeper), mounted(volume, "--read-only") as (other, _):
        (point / "dir").mkdir()
        pid = worker(keeper.pid)
        files = write(point / "dir", [9000, 10, 10, 1_200_000] + [100, 30_000] * 48)
        crash(pid)
        check(other / "dir", files)
        check(point / "dir", files)
        # Nothing is lost, so nothing is reported.
        for path in (point / "dir/f99", point / "dir"):
            descriptor = os.open(path, os.O_RDONLY)
            os.fsync(descriptor)
            os.close(descriptor)
        subprocess.run([BINARY, "sync", point], check=True)


def survives_a_crash_at_the_end_of_the_mount() -> None:
    subprocess.run(polyfs("volume", "create", "last", "--exclusive"), check=True)
    with mounted("last") as (point, keeper):
        (point / "dir").mkdir()
        pid = worker(keeper.pid)
        files = write(point / "dir", [100, 30_000] * 20)
        with paused(NODE):
            crash(pid)
            keeper.terminate()
        keeper.wait(LIMIT)
    with mounted("last", "--read-only") as (other, _):
        check(other / "dir", files)


with ThreadPoolExecutor(len(VOLUMES)) as pool:
    for name, _ in zip(VOLUMES, pool.map(survives_a_crash, VOLUMES), strict=True):
        print("ok", name, flush=True)
survives_a_crash_at_the_end_of_the_mount()
print("ok survives_a_crash_at_the_end_of_the_mount")
print("all done")

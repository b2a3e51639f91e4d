"""Tests that costs follow data, and that copies leave space: proportions.py BINARY TOOLS CASE.

It runs as testkit/cluster.py describes.
"""

import json
import os
from pathlib import Path

from backups import KEY, MIB, backup, snapshots, volumes
from testkit.checks import passed
from testkit.cluster import Cluster, main, run, until
from testkit.commands import sh

TIB = 1 << 40
OFFSETS = [0, 5 * MIB + 8192, TIB // 2 + 4096]
LEVELS, LEVEL = 270, "d" * 250


def write_at(path: Path, offset: int) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
        os.pwrite(file.fileno(), b"data", offset)
        os.fsync(file.fileno())


def assert_image(path: Path, offsets: list[int]) -> None:
    found = path.stat()
    assert found.st_size == TIB and found.st_blocks < 1000, (path, found)
    with path.open("rb") as file:
        for offset in offsets:
            assert os.pread(file.fileno(), 5, offset) == b"data\0", (path, offset)


def check_sparse() -> None:
    cluster = Cluster(1)
    image = cluster.create("v").root / "image"
    for offset in OFFSETS:
        write_at(image, offset)
    os.truncate(image, TIB)
    assert backup("create v repository")["read_bytes"] == 4096 * len(OFFSETS)
    backup("restore repository --to-dir restored")
    assert_image(Path("restored/image"), OFFSETS)
    run("volume copy v copy")
    assert_image(cluster.mount("copy").root / "image", OFFSETS)
    passed("a backup reads the pages of an image of 1 TiB, and a copy keeps them")
    run("mirror v ./target --two-way --once")
    assert_image(Path("target/image"), OFFSETS)
    write_at(Path("target/image"), TIB - MIB)
    run("mirror v ./target --two-way --once")
    assert_image(image, [*OFFSETS, TIB - MIB])
    run(f"briefcase init stick {KEY}")
    for volume in ["v", "default"]:
        run(f"briefcase sync stick --volume {volume} {KEY}")
    assert_image(cluster.mount("default").root / "image", [*OFFSETS, TIB - MIB])
    passed("it travels through a two-way mirror and a briefcase")


def open_deepest(root: Path, creates: bool = False) -> int:
    at = os.open(root, os.O_RDONLY)
    for _ in range(LEVELS):
        if creates:
            os.mkdir(LEVEL, dir_fd=at)
        at, above = os.open(LEVEL, os.O_RDONLY, dir_fd=at), at
        os.close(above)
    file = os.open("file", os.O_RDWR | os.O_CREAT * creates, dir_fd=at)
    os.close(at)
    return file


def check_deep() -> None:
    cluster = Cluster(1)
    with open(open_deepest(cluster.create("v").root, creates=True), "wb") as file:
        file.write(b"deep")
        file.flush()
        os.fsync(file.fileno())
    backup("create v repository")
    backup("restore repository --to-volume restored")
    run("volume copy restored copy")
    run("volume export copy copy.tar")
    run("volume import imported copy.tar")
    run("volume export imported exported")
    with open(open_deepest(Path("exported")), "rb") as copy:
        assert copy.read() == b"deep"
    passed("a path above 64 KiB is backed up, restored, copied, exported and imported")


def check_margin() -> None:
    cluster = Cluster(1, flags="--capacity 256MiB")
    assert Path("c1/n0/ballast").stat().st_size <= 256 * MIB
    passed("the reserve follows the capacity, and not the disk")
    root = cluster.create("v").root
    # Messages round down, and a command deducts the page of its new volume's root once that has been reported.
    sh(f"head -c {130 * MIB + MIB // 2} /dev/urandom >{root}/table; sync {root}/table")
    until("its usage", lambda: volumes()["v"]["used_bytes"] >= 130 * MIB)
    backup("create v repository")
    run("volume export v v.tar")
    before = snapshots("v")
    for words in [
        "volume copy v --live",
        "volume import new v.tar",
        f"backup restore repository --to-volume new {KEY}",
    ]:
        run(words, 1, "not enough space: the data needs 130")
    passed("a copy, an import and a restore that cannot fit are refused")
    run("snapshot create v named")
    error = json.loads(run("volume copy v@named new --json", 1))
    assert "stopped" in str(error) and "spare_bytes" in str(error), error
    sh(f"head -c 10M /dev/urandom >{root}/journal; sync {root}/journal")
    until("the removal of the copies", lambda: volumes().keys() == {"default", "v"})
    assert sorted(snapshots("v")) == sorted([*before, "named"])
    passed("a copy of unknown size stops at the margin, and deletes itself")


if __name__ == "__main__":
    main(check_sparse, check_deep, check_margin)

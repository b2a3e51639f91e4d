"""Names, listings, sizes and extended attributes that one mount caches follow another's changes at once.

Usage: kernel_caches.py MOUNT_A MOUNT_B
"""

import mmap
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# Enough for the kernel to cache the listing.
ENTRIES = 270
# No wait is left to a lease or call timeout.
CALL_SECONDS_MAX = 9


def walk(path: Path) -> None:
    """Uses a path often enough for the kernel to cache its directories."""
    for _ in range(20):
        path.stat()


def replaced_directory(a: Path, b: Path) -> None:
    (b / "current/old").mkdir(parents=True)
    walk(a / "current/old")
    (b / "current").rename(b / "previous")
    assert not (a / "current/old").exists()
    (b / "current/new").mkdir(parents=True)
    assert os.listdir(a / "current") == ["new"]
    assert os.listdir(a / "previous") == ["old"]


def renamed_here_then_there(a: Path, b: Path) -> None:
    """The kernel's entry keeps its timeout under the new name."""
    (a / "first").mkdir()
    walk(a / "first")
    (a / "first").rename(a / "second")
    (b / "second").rename(b / "third")
    assert not (a / "second").exists() and not (a / "first").exists()


def submount_stays(a: Path, b: Path) -> None:
    point = a / "dir/point"
    point.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", point], check=True)
    try:
        (point / "inside").touch()
        for changed in (b, b / "dir", b / "dir/point"):
            walk(point / "inside")
            (changed / "file").touch()
            changed.chmod(0o750)
        assert os.listdir(point) == ["inside"]
    finally:
        subprocess.run(["umount", point], check=True)


def listings(a: Path, b: Path) -> None:
    names = {str(number) for number in range(ENTRIES)}
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: os.mknod(b / name), names))

    def follow(directory: Path | int, name: str, mode: int) -> None:
        """Like rsync, this changes neither the size nor the mtime."""
        for _ in range(3):
            assert sorted(os.listdir(directory)) == sorted(names)
        before = b.stat()
        (b / names.pop()).rename(b / name)
        names.add(name)
        os.utime(b, ns=(before.st_atime_ns, before.st_mtime_ns))
        b.chmod(mode)
        assert sorted(os.listdir(directory)) == sorted(names), name
        assert a.stat().st_mode & 0o777 == mode

    follow(a, "reopened", 0o755)
    fd = os.open(a, os.O_RDONLY)
    follow(fd, "rewound", 0o755)
    follow(a, "beside another handle", 0o755)
    follow(a, "chmod beside another handle", 0o750)
    follow(fd, "rewound after chmod", 0o700)
    os.close(fd)


def xattrs(a: Path, b: Path) -> None:
    with (a / "file").open("w") as file:
        assert os.listxattr(file.fileno()) == []
        os.setxattr(b / "file", "user.a", b"1")
        assert os.listxattr(file.fileno()) == ["user.a"]
        assert os.getxattr(file.fileno(), "user.a") == b"1"


def crossed_renames(a: Path, b: Path) -> None:
    """Each mount holds the directory's lock while it renames what the other has cached."""

    def rename(root: Path, own: str, other: str) -> None:
        (root / f"{own}0").mkdir()
        for number in range(10):
            started = time.monotonic()
            for _ in range(8):
                (root / f"{other}{number}").exists()
            (root / f"{own}{number}").rename(root / f"{own}{number + 1}")
            assert time.monotonic() - started < CALL_SECONDS_MAX

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(rename, (a, b), "ab", "ba"))
    assert sorted(os.listdir(a)) == sorted(os.listdir(b)) == ["a10", "b10"]


def growth_beside_a_writer(a: Path, b: Path) -> None:
    """The kernel ignores attributes that race with a write, which must not hide another mount's appends."""
    start = 20_000
    (a / "file").write_bytes(bytes(start))
    here, there = (os.open(root / "file", os.O_RDWR) for root in (a, b))
    stop = threading.Event()

    def overwrite() -> None:
        while not stop.is_set():
            os.pwrite(here, b"x", 0)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(overwrite)
        try:
            for count in range(1, 41):
                os.pwrite(there, b"y", start + count - 1)
                if count % 2:
                    assert os.lseek(here, 0, os.SEEK_END) == start + count
                assert os.pread(here, 100, start) == b"y" * count
        finally:
            stop.set()
        writer.result()
    os.close(here)
    os.close(there)


def growth_without_pause(a: Path, b: Path) -> None:
    """Each append invalidates the readers' attributes, which makes the kernel ignore the size of the one before."""
    size = 20_000
    (a / "file").write_bytes(bytes(size - 1) + b"y")
    until = time.monotonic() + 4

    def follow(reopens: bool) -> None:
        fd = os.open(a / "file", os.O_RDONLY)
        while time.monotonic() < until:
            written = size
            if reopens:
                os.close(fd)
                fd = os.open(a / "file", os.O_RDONLY)
            assert os.pread(fd, 1, written - 1) == b"y", written
        os.close(fd)

    there = os.open(b / "file", os.O_RDWR)
    with ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(follow, reopens) for reopens in (False, False, True)]
        while time.monotonic() < until:
            os.pwrite(there, b"y", size)
            size += 1
        for reader in readers:
            reader.result()
    os.close(there)


def growth_beside_a_mapping(a: Path, b: Path) -> None:
    """Telling the kernel of a growth must not undo a write to the new last byte."""
    (a / "file").write_bytes(bytes(mmap.PAGESIZE))
    here, there = (os.open(root / "file", os.O_RDWR) for root in (a, b))
    with ThreadPoolExecutor(1) as pool:
        for pages in range(2, 202):
            size = pages * mmap.PAGESIZE
            os.pwrite(there, b"\0", size - 1)
            with mmap.mmap(here, size) as mapping:
                reader, count = pool.submit(os.pread, here, 1, 0), 0
                while not reader.done() and count < 255:
                    count += 1
                    mapping[-1] += 1
                    time.sleep(0)
                reader.result()
                mapping.flush()
            assert os.pread(there, 1, size - 1)[0] == count, pages
    os.close(here)
    os.close(there)


def main() -> None:
    tests = [submount_stays] if os.geteuid() == 0 else []
    tests += [replaced_directory, renamed_here_then_there]
    tests += [listings, xattrs, crossed_renames]
    tests += [growth_beside_a_writer, growth_without_pause, growth_beside_a_mapping]
    for test in tests:
        a, b = (Path(mount) / test.__name__ for mount in sys.argv[1:3])
        a.mkdir()
        test(a, b)
        print("ok", test.__name__, flush=True)
    print("all done")


if __name__ == "__main__":
    main()

"""Names, listings, sizes and extended attributes that one mount caches follow another's changes at once.

Usage: kernel_caches.py MOUNT_A MOUNT_B
"""

import contextlib
import ctypes
import mmap
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# Enough for the kernel to cache the listing.
ENTRIES = 270
# No wait is left to a lease or call timeout.
CALL_SECONDS_MAX = 9
# A directory that has not changed for so long gets the longest timeouts.
CALM_SECONDS = 2.1
RACES = 60
AT_FDCWD, RENAME_EXCHANGE = -100, 2
LIBC = ctypes.CDLL(None, use_errno=True)


def walk(path: Path) -> None:
    """Uses a path often enough for the kernel to cache its directories."""
    for _ in range(20):
        path.stat()


def state(path: Path) -> object:
    """What stat(2) and open(2) show."""
    try:
        found = path.stat()
    except FileNotFoundError:
        assert not os.access(path, os.F_OK)
        return None
    return found.st_mode, found.st_nlink, found.st_size, path.is_file() and path.read_text()


def cache(*paths: Path) -> None:
    """Makes the kernel cache names, present or absent, in directories that have been calm."""
    for _ in range(6):
        for path in paths:
            path.exists()


def calm_directories(a: Path, b: Path, count: int, names: str) -> list[tuple[Path, Path]]:
    """Directories on both mounts, with a file for each letter. Each serves one change, which ends its caching."""
    pairs = [(a / str(number), b / str(number)) for number in range(count)]
    for _, there in pairs:
        there.mkdir()
        for name in names:
            (there / name).write_text(name)
    for here, there in pairs:
        for name in ["", *names]:
            (here / name).stat()
            (there / name).stat()
    time.sleep(CALM_SECONDS)
    return pairs


def exchange(first: Path, second: Path) -> None:
    result = LIBC.renameat2(AT_FDCWD, bytes(first), AT_FDCWD, bytes(second), RENAME_EXCHANGE)
    assert result == 0, os.strerror(ctypes.get_errno())


CHANGES: list[Callable[[Path], object]] = [
    lambda at: (at / "z").write_text("new"),
    lambda at: (at / "z").mkdir(),
    lambda at: (at / "z").symlink_to("x"),
    lambda at: os.link(at / "x", at / "z"),
    lambda at: (at / "x").unlink(),
    lambda at: (at / "x").rename(at / "z"),
    lambda at: (at / "x").rename(at / "y"),
    lambda at: exchange(at / "x", at / "y"),
    lambda at: (at / "x").chmod(0o600),
    lambda at: (at / "x").write_text("longer"),
]


def changed_files(a: Path, b: Path) -> None:
    """Each change is made by the other mount, by this one, and by this one just before the other undoes its result."""
    pairs = iter(calm_directories(a, b, 3 * len(CHANGES), "xy"))
    for number, change in enumerate(CHANGES):
        for way in ("remote", "local", "undone"):
            here, there = next(pairs)
            cache(*(here / name for name in "xyz"))
            change(there if way == "remote" else here)
            if way == "undone":
                for name in os.listdir(there):
                    (there / name).rename(there / f"old-{name}")
            found = [[state(at / name) for name in "xyz"] for at in (here, there)]
            assert found[0] == found[1], (number, way, found)


def many_cached_names(a: Path, b: Path) -> None:
    """Too many to look up again."""
    ((here, there),) = calm_directories(a, b, 1, "x")
    cache(here / "x", *(here / str(number) for number in range(300)))
    (there / "x").rename(there / "299")
    assert (here / "299").exists() and not (here / "x").exists()


def replaced_file(a: Path, b: Path) -> None:
    """It is never missing, also while the kernel has its name."""
    with ThreadPoolExecutor(1) as pool:
        for here, there in calm_directories(a, b, RACES // 3, "xy"):
            cache(here / "x")
            replacing = pool.submit(os.rename, there / "y", there / "x")
            while not replacing.done():
                assert (here / "x").read_text() in ("x", "y")
            replacing.result()
            assert (here / "x").read_text() == "y"


def raced_renames(a: Path, b: Path, rename: Callable[[Path, Path], None], names: str) -> list[tuple[int, Path]]:
    """Both mounts rename a cached `x` to `y` in another directory. Returns the number of successes, and that directory.

    A chain of long symbolic links delays one call after it has checked the first directory.
    """
    together = threading.Barrier(2, timeout=120)

    def work(source: Path, target: Path) -> int:
        cache(source / "x")
        together.wait()
        time.sleep(random.random() * 0.004)
        with contextlib.suppress(FileNotFoundError):
            rename(source / "x", target / "y")
            return 1
        return 0

    results, pairs = [], calm_directories(a, b, 2 * RACES, names)
    with tempfile.TemporaryDirectory() as scratch, ThreadPoolExecutor(2) as pool:
        links = Path(scratch)
        (links / "d").mkdir()
        for number in range(30):
            (links / str(number)).symlink_to("d/../" * 800 + str(number + 1))
        for sources, (here, there) in zip(pairs[:RACES], pairs[RACES:], strict=True):
            (links / "30").symlink_to(here.absolute())
            results.append((sum(pool.map(work, sources, (links / "0", there))), here))
            (links / "30").unlink()
    return results


def claimed_once(a: Path, b: Path) -> None:
    for successes, target in raced_renames(a, b, os.rename, "x"):
        assert successes == 1, target


def exchanged_twice(a: Path, b: Path) -> None:
    for successes, target in raced_renames(a, b, exchange, "xy"):
        assert (successes, (target / "y").read_text()) == (2, "y"), target


def creates_beside_a_stale_name(a: Path, b: Path) -> None:
    """A create asks for the directory's attributes under the lock that the expiry of the stale name needs."""

    def create(path: Path) -> None:
        started = time.monotonic()
        path.touch()
        assert time.monotonic() - started < CALL_SECONDS_MAX

    with ThreadPoolExecutor(4) as pool:
        for here, there in calm_directories(a, b, 3, "x"):
            cache(here / "x")
            creates = pool.map(create, [here / str(number) for number in range(16)])
            (there / "x").unlink()
            assert not (here / "x").exists()
            list(creates)


def mounted_file_stays(a: Path, b: Path) -> None:
    """Its name is made to expire, because its directory has too many cached names to look up again."""
    ((here, there),) = calm_directories(a, b, 1, "xy")
    subprocess.run(["mount", "--bind", here / "y", here / "x"], check=True)
    try:
        cache(here / "x", *(here / str(number) for number in range(100)))
        (there / "0").touch()
        assert (here / "0").exists() and (here / "x").read_text() == "y"
    finally:
        subprocess.run(["umount", here / "x"], check=True)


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
    tests = [submount_stays, mounted_file_stays] if os.geteuid() == 0 else []
    tests += [replaced_directory, renamed_here_then_there]
    tests += [changed_files, many_cached_names, replaced_file]
    tests += [claimed_once, exchanged_twice, creates_beside_a_stale_name]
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

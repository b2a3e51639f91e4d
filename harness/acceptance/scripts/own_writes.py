"""The kernel keeps a file's pages across the mount's own writes, and drops them after any other change.

Usage: own_writes.py MOUNT_A MOUNT_B WORKER_PID_OF_B
"""

import mmap
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from testkit.checks import Poller
from testkit.pages import missing_pages
from testkit.processes import paused

PAGE = mmap.PAGESIZE
PAGES = 256
# A machine that stalls for a lease term makes the mount drop its pages.
ATTEMPTS = 3
until = Poller(30, 0.001)


def cached(path: Path) -> tuple[int, mmap.mmap]:
    """Creates a file, and reads all of it. Later reads fetch only their own page."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
    for _ in range(2):
        os.pwrite(fd, b"o" * PAGE * PAGES, 0)
        os.fsync(fd)
        os.pread(fd, PAGE * PAGES, 0)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
    return fd, mmap.mmap(fd, 0)


def pages_lost_by_writes(path: Path) -> int:
    fd, mapping = cached(path)
    last = os.fstat(fd).st_mtime_ns
    for turn in range(60):
        size = (PAGES + turn + 1) * PAGE
        os.pwrite(fd, b"e" * PAGE, size - PAGE)
        os.pwrite(fd, b"new", turn * PAGE + 7)
        if turn % 10 == 0:
            os.fsync(fd)
            os.listdir(path.parent)
        stat = path.stat() if turn % 2 else os.fstat(fd)
        assert stat.st_size == size == os.lseek(fd, 0, os.SEEK_END)
        assert stat.st_mtime_ns > last, "stat shows an old mtime"
        last = stat.st_mtime_ns
        assert os.pread(fd, 5, turn * PAGE + 6) == b"onewo"
        with path.open("rb", buffering=0) as again:
            assert again.read(1) == b"o"
    return missing_pages(mapping)


def own_writes_keep_pages(a: Path, _b: Path) -> None:
    lost = []
    for attempt in range(ATTEMPTS):
        lost.append(pages_lost_by_writes(a / f"kept{attempt}"))
        if lost[-1] == 0:
            return
    raise AssertionError(f"pages that need a READ again: {lost}")


def stat_keeps_written_pages(a: Path, _b: Path) -> None:
    """A program can map them without a request, and a direct read into a dropped page would be lost."""
    for attempt in range(ATTEMPTS):
        fd = os.open(path := a / f"written{attempt}", os.O_RDWR | os.O_CREAT | os.O_EXCL)
        os.write(fd, bytes(PAGE * PAGES))
        path.stat()
        if missing_pages(mmap.mmap(fd, 0)) == 0:
            return
    raise AssertionError("stat has dropped the pages")


def write_only_handle_drops_only_its_pages(a: Path, _b: Path) -> None:
    for attempt in range(ATTEMPTS):
        fd, mapping = cached(path := a / f"direct{attempt}")
        with open(os.open(path, os.O_WRONLY), "wb") as writer:
            os.pwrite(writer.fileno(), b"new", PAGE)
            assert os.pread(fd, 4, PAGE) == b"newo"
        if missing_pages(mapping) == 0:
            return
    raise AssertionError(f"{missing_pages(mapping)} pages need a READ again")


def rewritten(path: Path) -> tuple[int, mmap.mmap]:
    fd, mapping = cached(path)
    os.pwrite(fd, b"own", 0)
    assert os.pread(fd, 3, 0) == b"own"
    return fd, mapping


def remote_writes_drop_pages(a: Path, b: Path) -> None:
    fd, mapping = rewritten(a / "remote")
    other = os.open(b / "remote", os.O_RDWR)
    for turn in range(5):
        data = b"far%d" % turn
        before = os.fstat(other)
        os.pwrite(other, data, 9 * PAGE)
        os.utime(other, ns=(before.st_atime_ns, before.st_mtime_ns))
        os.pwrite(fd, b"own", 0)
        assert os.pread(fd, 4, 9 * PAGE) == data
        assert missing_pages(mapping) > PAGES // 2
    os.pwrite(other, b"end", PAGES * PAGE)
    os.pwrite(fd, b"own", 0)
    with mmap.mmap(fd, 0) as longer:
        assert longer[-3:] == b"end"


def remote_chmod_is_enforced(a: Path, b: Path) -> None:
    fd, _ = rewritten(a / "mode")
    for mode in (0o755, 0o644, 0o755):
        (b / "mode").chmod(mode)
        os.pwrite(fd, b"own", 0)
        os.fstat(fd)
        assert os.access(f"/proc/self/fd/{fd}", os.X_OK) == (mode == 0o755)


def truncation_and_direct_writes_show(a: Path, _b: Path) -> None:
    fd, _ = rewritten(a / "local")
    direct = os.open(a / "local", os.O_WRONLY | os.O_DIRECT)
    os.pwrite(direct, b"d" * PAGE, PAGE)
    os.close(direct)
    os.pwrite(fd, b"own", 0)
    assert os.pread(fd, 1, PAGE) == b"d"
    os.ftruncate(fd, 1)
    os.pwrite(fd, b"own", 3 * PAGE)
    assert os.pread(fd, 4 * PAGE, 0) == b"o".ljust(3 * PAGE, b"\0") + b"own"


def read_overtakes_write(a: Path, b: Path) -> None:
    """A write stalls on a fault in its buffer. Its first page is dropped and read again before WRITE is sent."""
    (b / "source").write_bytes(b"n" * 2 * PAGE)
    source = os.open(b / "source", os.O_RDONLY)
    os.fsync(source)
    os.pread(source, 1, 0)
    os.posix_fadvise(source, 0, 0, os.POSIX_FADV_DONTNEED)
    buffer = mmap.mmap(source, 0, prot=mmap.PROT_READ)
    buffer.madvise(mmap.MADV_RANDOM)
    assert buffer[0] == ord("n")
    fd, mapping = rewritten(a / "raced")
    # The kernel stores this mtime, so the next read drops all pages.
    os.fsync(fd)
    os.utime(fd, ns=(1, 1))
    with ThreadPoolExecutor(1) as writer:
        with paused(int(sys.argv[3])):
            write = writer.submit(os.pwrite, fd, buffer, 4 * PAGE)
            until("the first page is copied", lambda: mapping[4 * PAGE] == ord("n"))
            os.pread(fd, 1, 4 * PAGE)
        assert write.result() == 2 * PAGE
    assert os.pread(fd, 2 * PAGE, 4 * PAGE) == b"n" * 2 * PAGE


for test in (
    own_writes_keep_pages,
    stat_keeps_written_pages,
    write_only_handle_drops_only_its_pages,
    remote_writes_drop_pages,
    remote_chmod_is_enforced,
    truncation_and_direct_writes_show,
    read_overtakes_write,
):
    test(Path(sys.argv[1]), Path(sys.argv[2]))
    print("ok", test.__name__, flush=True)
print("all done")

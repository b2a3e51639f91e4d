"""Calls that proceed while a file's sync is held up by a stopped node.

Usage: held_sync.py MOUNT NODE_PID
"""

import mmap
import os
import re
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from testkit.checks import Poller, Timeout
from testkit.processes import paused

PAGE = mmap.PAGESIZE
WRITERS = 8
# A call that has not returned by then waits for the node.
HANG_SECONDS = 5
# A stopped node renews no leases. If this machine stalls for a lease term, every call waits.
ATTEMPTS = 3
until = Poller(HANG_SECONDS, 0.002)


@contextmanager
def stopped(node: int) -> Iterator[ThreadPoolExecutor]:
    """Yields threads, which are joined once the node runs again."""
    with ThreadPoolExecutor(WRITERS) as pool, paused(node):
        yield pool


def open_requests() -> int:
    """How many threads wait for the mount's reply, and not for a lock in the kernel."""
    waits = Path("/proc/self/task").glob("*/wchan")
    return sum(it.read_text().startswith("request_wait_answer") for it in waits)


def unsaved(path: Path, size: int) -> int:
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    os.write(fd, bytes(size))
    os.fstat(fd)
    return fd


def sizes_during_sync(path: Path, size: int, node: int) -> None:
    fd = unsaved(path, size)
    with stopped(node) as pool:
        # A close starts write-back. Unlike fsync, it leaves the inode's lock free, which SEEK_END takes.
        close = pool.submit(os.close, os.dup(fd))
        # It also waits for that while the mount believes that space is low.
        until("write-back starts", lambda: close.done() or open_requests() == 1)
        seek = pool.submit(os.lseek, fd, 0, os.SEEK_END)
        until("SEEK_END returns", seek.done)
        sync = pool.submit(os.fsync, fd)
        until("fsync waits", lambda: open_requests() == (1 if close.done() else 2))
        stat = pool.submit(os.fstat, fd)
        until("fstat returns", stat.done)
        assert not sync.done(), "the sync was not held up"
    close.result()
    sync.result()
    assert seek.result() == stat.result().st_size == size
    os.close(fd)


def held_metadata(path: Path, node: int) -> None:
    sizes_during_sync(path, 100, node)


def held_data(path: Path, node: int) -> None:
    sizes_during_sync(path, 100_000, node)


def parallel_direct_writes(path: Path, node: int) -> None:
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT)
    pages = [bytes([1 + index]) * PAGE for index in range(WRITERS)]
    os.write(fd, bytes(WRITERS * PAGE))
    with stopped(node) as pool:
        writes = [
            pool.submit(os.pwrite, fd, page, index * PAGE)
            for index, page in enumerate(pages)
        ]
        until("all writes wait", lambda: open_requests() == WRITERS)
        assert not any(it.done() for it in writes), (
            "a write returned before it was durable"
        )
    assert all(it.result() == PAGE for it in writes)
    assert path.read_bytes() == b"".join(pages)
    os.close(fd)


def main() -> None:
    tests = [held_metadata, held_data]
    if [int(it) for it in re.findall(r"\d+", os.uname().release)[:2]] >= [6, 16]:
        tests.append(parallel_direct_writes)
    for test in tests:
        for attempt in range(1, ATTEMPTS + 1):
            try:
                test(Path(sys.argv[1], f"{test.__name__}{attempt}"), int(sys.argv[2]))
                break
            except Timeout:
                if attempt == ATTEMPTS:
                    raise
        print("ok", test.__name__, flush=True)
    print("all done")


if __name__ == "__main__":
    main()

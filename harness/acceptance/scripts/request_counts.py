"""Keeping the kernel's cache coherent costs common workloads no further FUSE requests.

Usage: request_counts.py MOUNT_A MOUNT_B
It counts by a tracepoint, which needs root and Linux 6.12.
"""

import contextlib
import mmap
import os
import re
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

MIB = 1 << 20
ROUNDS = 32
# For the attributes that expire meanwhile.
SPARE = 8
# A machine that stalls for a lease term makes the mount drop its pages.
ATTEMPTS = 3
EVENT = "events/fuse/fuse_request_send"

Step = Callable[[], object]


@contextlib.contextmanager
def tracing(mount: Path) -> Iterator[Path | None]:
    """A file that gets a line for each of the mount's requests."""
    with contextlib.ExitStack() as cleanup:
        root = Path(tempfile.mkdtemp())
        cleanup.callback(root.rmdir)
        if subprocess.run(["mount", "-t", "tracefs", "tracefs", root], check=False).returncode == 0:
            cleanup.callback(subprocess.check_call, ["umount", root])
        if not (root / EVENT).exists():
            yield None
            return
        instance, device = root / "instances" / f"polyfs-{root.name}", mount.stat().st_dev
        instance.mkdir()
        cleanup.callback(instance.rmdir)
        (instance / EVENT / "filter").write_text(f"connection == {os.major(device) << 20 | os.minor(device)}")
        (instance / EVENT / "enable").write_text("1")
        yield instance / "trace"


def bulk_write(path: Path, flags: int, shift: int) -> Step:
    fd, buffer = os.open(path, flags | os.O_CREAT), memoryview(mmap.mmap(-1, 2 * MIB))
    return lambda: os.write(fd, buffer[shift : shift + MIB])


def direct_write(local: Path, _remote: Path) -> Step:
    return bulk_write(local, os.O_WRONLY, 0)


def direct_write_from_unaligned_buffer(local: Path, _remote: Path) -> Step:
    """The buffer touches 257 pages, and the kernel puts 256 into a request."""
    return bulk_write(local, os.O_WRONLY, 16)


def cached_write(local: Path, _remote: Path) -> Step:
    return bulk_write(local, os.O_RDWR, 16)


def warm_read(local: Path, _remote: Path) -> Step:
    local.write_bytes(bytes(10_000))
    fd = os.open(local, os.O_RDWR)
    mapping = mmap.mmap(fd, 0)
    return lambda: (os.pread(fd, 10_000, 0), mapping[:])


def database_commit(local: Path, _remote: Path) -> Step:
    """Three writes and a sync. An exclusive connection takes no locks, whose number depends on SQLite's version."""
    database = sqlite3.connect(local, isolation_level=None)
    database.executescript("pragma locking_mode=exclusive; pragma journal_mode=wal; create table t(a)")
    return lambda: database.executescript("insert into t values(1); select count(*) from t")


def turn_of_appends(local: Path, remote: Path) -> Step:
    """The write, and the proof that its system call has returned."""
    files = [os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT) for path in (local, remote)]
    return lambda: [os.write(fd, bytes(1000)) for fd in files]


def count(trace: Path, prepare: Callable[[Path, Path], Step], name: str, kinds: str) -> int:
    step = prepare(Path(sys.argv[1], name), Path(sys.argv[2], name))
    step()
    trace.write_text("")
    for _ in range(ROUNDS):
        step()
    return len(re.findall(rf"\(FUSE_\w*({kinds})\)", trace.read_text()))


def check(trace: Path, workload: Callable[[Path, Path], Step], least: int, most: int, kinds: str = "") -> None:
    """The limits are for one round, and for the requests whose names end with one of the `kinds`."""
    counts: list[int] = []
    while not counts or not least * ROUNDS <= counts[-1] <= most * ROUNDS + SPARE:
        assert len(counts) < ATTEMPTS, f"{workload.__name__}: {ROUNDS} rounds took {counts} requests"
        counts.append(count(trace, workload, f"{workload.__name__}-{os.getpid()}-{len(counts)}", kinds))
    print("ok", workload.__name__, counts[-1], flush=True)


def main() -> None:
    with tracing(Path(sys.argv[1])) as trace:
        if trace is None:
            print("skipped: the kernel cannot trace FUSE requests")
        else:
            check(trace, direct_write, 1, 1)
            check(trace, direct_write_from_unaligned_buffer, 1, 2)
            check(trace, cached_write, 1, 1)
            check(trace, warm_read, 0, 0)
            check(trace, database_commit, 1, 4)
            # The other requests, such as those for inotify, depend on the time.
            check(trace, turn_of_appends, 1, 2, "WRITE|XATTR|DIR")
    print("all done")


main()

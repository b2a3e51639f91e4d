"""Crashes and upgrades the worker of a mount under running programs.

Usage: keeper.py crash|upgrade MOUNT OTHER_MOUNT KEEPER_PID BINARY CONFIG NODE_PID
BINARY is the symbolic link by which MOUNT was started. `crash` waits once for its --timeout.
NODE_PID is 0 if the node runs on another machine.
"""

import contextlib
import errno
import fcntl
import mmap
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from testkit import processes
from testkit.checks import Poller, fails
from testkit.commands import Done, capture
from testkit.processes import crash, paused

HERE, THERE, BINARY, CONFIG = (Path(sys.argv[index]) for index in (2, 3, 5, 6))
KEEPER, NODE = int(sys.argv[4]), int(sys.argv[7])
POLYFS = BINARY.resolve()
LIMIT = 60
finished = threading.Event()
until = Poller(LIMIT, 0.02)
worker = partial(processes.worker, KEEPER)


def create(path: Path, flags: int = 0) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT | flags, 0o644)


def polyfs(command: str) -> Done:
    return capture(POLYFS, command, HERE)


@contextlib.contextmanager
def load(*jobs: Callable[[], None]) -> Iterator[None]:
    finished.clear()
    with ThreadPoolExecutor(len(jobs)) as pool:
        running = [pool.submit(job) for job in jobs]
        try:
            yield
        finally:
            finished.set()
            for job in running:
                job.result()


class Database:
    """Inserts rows, and remembers those whose commit succeeded."""

    def __init__(self, mode: str) -> None:
        self.mode = mode
        self.committed: list[int | None] = []

    def insert(self) -> None:
        with contextlib.closing(sqlite3.connect(HERE / self.mode, LIMIT, isolation_level=None)) as database:
            database.execute(f"pragma journal_mode={self.mode}")
            database.execute("create table if not exists t(a integer primary key, b)")
            while not finished.is_set():
                self.committed.append(database.execute("insert into t(b) values(randomblob(3000))").lastrowid)

    def insert_and_reconnect(self) -> None:
        while not finished.is_set():
            # SQLite reports a read that fails with EIO as corruption; `verify` looks for the real thing.
            with contextlib.suppress(sqlite3.DatabaseError):
                self.insert()

    def await_commits(self) -> None:
        wanted = len(self.committed) + 3
        until("three commits", lambda: len(self.committed) >= wanted)

    def verify(self) -> None:
        database = sqlite3.connect(THERE / self.mode, LIMIT)
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        rows = {row for (row,) in database.execute("select a from t")}
        assert len(rows.intersection(self.committed)) == len(self.committed)
        database.close()


def losses_are_reported() -> None:
    saved, locked = create(HERE / "saved"), create(HERE / "locked")
    os.write(saved, b"saved")
    os.fsync(saved)
    fcntl.flock(locked, fcntl.LOCK_EX)
    reader, directory = os.open(HERE / "saved", os.O_RDONLY), os.open(HERE, os.O_RDONLY)
    mapping = mmap.mmap(reader, 0, prot=mmap.PROT_READ)
    assert mapping[:] == b"saved"
    pid, dirty = worker(), create(HERE / "dirty")
    os.write(dirty, b"perhaps saved")
    with paused(NODE) if NODE else contextlib.nullcontext():
        os.write(dirty, b"unsaved")
        crash(pid)
    fails(errno.EIO, os.fsync, dirty)
    # The loss outlives a second crash and an upgrade.
    crash(worker())
    assert "saved" in os.listdir(directory)
    reload()
    # The Docker plugin's sync leaves it too.
    subprocess.run([POLYFS, "sync", HERE], env={**os.environ, "POLYFS_SYNC_IGNORE_LOSSES": "1"}, check=True)
    assert "lost" in polyfs("sync").stderr
    reopened = create(HERE / "dirty")
    fails(errno.EIO, os.fsync, reopened)
    os.write(reopened, b"again")
    os.fsync(reopened)
    assert (THERE / "dirty").read_bytes().startswith(b"again")
    fails(errno.EIO, os.fsync, dirty)
    fails(errno.EIO, os.write, saved, b"x")
    fails(errno.EIO, fcntl.flock, locked, fcntl.LOCK_UN)
    fails(errno.EIO, os.close, locked)
    os.fsync(directory)
    os.fsync(create(HERE / "saved"))
    assert os.pread(reader, 9, 0) == mapping[:] == b"saved"
    os.pwrite(create(THERE / "saved", os.O_SYNC), b"SAVED", 0)
    assert os.pread(reader, 9, 0) == b"SAVED"


def sqlite_recovers_and_calls_time_out_without_a_worker() -> None:
    database, settings = Database("delete"), CONFIG.read_text()
    (THERE / "rotated").write_bytes(b"kept")
    idle = os.open(HERE / "rotated", os.O_RDONLY)
    with load(database.insert_and_reconnect):
        database.await_commits()
        CONFIG.write_text("not TOML")
        crash(worker())
        fails(errno.EIO, os.statvfs, HERE)
        CONFIG.write_text(settings)
        database.await_commits()
    os.unlink(THERE / "rotated")
    database.verify()
    fcntl.flock(create(THERE / "locked"), fcntl.LOCK_EX)
    assert os.pread(idle, 9, 0) == b"kept"


def a_blocked_invalidation_does_not_hang_the_mount() -> None:
    def retry(job: Callable[[], object]) -> None:
        while not finished.is_set():
            with contextlib.suppress(OSError):
                job()

    (THERE / "shared").write_bytes(bytes(4 << 20))
    remote = create(THERE / "shared", os.O_SYNC)
    with load(lambda: retry((HERE / "shared").read_bytes), lambda: retry(lambda: os.pwrite(remote, b"x", 0))):
        for _ in range(2):
            time.sleep(0.5)
            crash(worker())
            assert len((HERE / "shared").read_bytes()) == 4 << 20


def stopping_the_keeper_pauses_the_worker() -> None:
    pid = worker()
    with paused(KEEPER):
        processes.await_stop(pid)
    os.listdir(HERE)


def install(binary: Path) -> None:
    BINARY.unlink()
    BINARY.symlink_to(binary)


def reload() -> None:
    before, result = worker(), polyfs("reload")
    assert result.returncode == 0, result.stderr
    assert worker() != before


def append_and_follow() -> None:
    writer, reader, expected = create(HERE / "log", os.O_APPEND), create(HERE / "log"), bytearray()
    while not finished.wait(0.001):
        line = b"%d\n" % len(expected)
        os.write(writer, line)
        assert os.read(reader, 99) == line
        expected += line
    assert (THERE / "log").read_bytes() == expected


def replace_files() -> None:
    while not finished.is_set():
        data = os.urandom(200_000)
        (HERE / "new").write_bytes(data)
        (HERE / "new").rename(HERE / "current")
        assert (THERE / "current").read_bytes() == data


def no_call_fails() -> None:
    wal, rollback = Database("wal"), Database("delete")
    with load(wal.insert, rollback.insert, append_and_follow, replace_files):
        for _ in range(4):
            wal.await_commits()
            rollback.await_commits()
            reload()
    wal.verify()
    rollback.verify()


def start_waiter(call: str, name: str) -> subprocess.Popen[bytes]:
    code = f"import fcntl, sys; f = open(sys.argv[1], 'r+'); print(flush=True); fcntl.{call}(f, fcntl.LOCK_EX)"
    waiter = subprocess.Popen([sys.executable, "-c", code, HERE / name], stdout=subprocess.PIPE)
    assert waiter.stdout and waiter.stdout.readline()
    return waiter


def handles_locks_and_waits_are_kept() -> None:
    names = [f"{index:0200}" for index in range(160)]
    (HERE / "many").mkdir()
    for name in names:
        os.mknod(HERE / "many" / name)
    listing = os.scandir(HERE / "many")
    first = next(listing)
    unlinked, mapped = create(HERE / "unlinked"), create(HERE / "mapped")
    os.write(unlinked, b"kept")
    os.unlink(HERE / "unlinked")
    os.ftruncate(mapped, 5)
    mapping = mmap.mmap(mapped, 5)
    mapping[:] = b"dirty"
    local, remote = create(HERE / "local"), create(THERE / "remote")
    for lock in (fcntl.flock, fcntl.lockf):
        lock(local, fcntl.LOCK_EX)
        lock(remote, fcntl.LOCK_EX)
    waiters = [start_waiter(call, name) for call in ("flock", "lockf") for name in ("local", "remote")]
    killed = start_waiter("flock", "remote")

    copy, before = Path(shutil.copy(POLYFS, BINARY.with_name("next"))), worker()
    install(copy)
    os.kill(KEEPER, signal.SIGUSR2)
    processes.await_exit(before)
    assert copy.samefile(f"/proc/{worker()}/exe")
    refuse_upgrades()
    reload()

    killed.terminate()
    assert killed.wait(LIMIT) == -signal.SIGTERM
    for lock in (fcntl.flock, fcntl.lockf):
        fails(errno.EAGAIN, lock, create(THERE / "local"), fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert all(waiter.poll() is None for waiter in waiters)
    os.close(local)
    os.close(remote)
    assert all(waiter.wait(LIMIT) == 0 for waiter in waiters)
    assert sorted(entry.name for entry in [first, *listing]) == names
    assert os.pread(unlinked, 9, 0) == b"kept"
    assert (THERE / "mapped").read_bytes() == b"dirty"


# A worker that lets the old one suspend, and then refuses its state.
REFUSER = """#!/usr/bin/env python3
import os
os.read(1, 65536)
os.write(1, b'"Connected"')
assert os.read(1, 65536) == b'"Adopt"'
os.write(1, b'{"Finished": {"message": "unknown version", "is_usage": false}}')
"""


def refuse_upgrades() -> None:
    before, settings, refuser = worker(), CONFIG.read_text(), BINARY.with_name("refuser")
    refuser.write_text(REFUSER)
    refuser.chmod(0o755)
    CONFIG.write_text("not TOML")
    for binary, reason in ((CONFIG, "cannot run"), (refuser, "unknown version"), (POLYFS, "line 1 is not")):
        install(binary)
        result = polyfs("reload")
        assert result.returncode == 1 and reason in result.stderr, result.stderr
        assert worker() == before and os.listdir(HERE)
    CONFIG.write_text(settings)


STEPS = {
    "crash": [
        losses_are_reported,
        sqlite_recovers_and_calls_time_out_without_a_worker,
        a_blocked_invalidation_does_not_hang_the_mount,
        stopping_the_keeper_pauses_the_worker,
    ],
    "upgrade": [no_call_fails, handles_locks_and_waits_are_kept, stopping_the_keeper_pauses_the_worker],
}
for step in STEPS[sys.argv[1]]:
    step()
    print("ok", step.__name__, flush=True)
print("all done")

#!/usr/bin/env python3
"""Signals end calls that wait in an outage. Usage: outage_signals.py MOUNT_A MOUNT_B NODE_PID...

The nodes are paused with SIGSTOP for the length of the outage.
"""

import fcntl
import mmap
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from pathlib import Path

FORK = multiprocessing.get_context("fork")
# An exit waits for 10 s of the outage.
LIMIT = 25
Action = Callable[[Path, int], object]


def append(_: Path, fd: int) -> None:
    os.write(fd, b"+")
    os.fsync(fd)


def read_direct(_: Path, fd: int) -> None:
    fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
    os.preadv(fd, [mmap.mmap(-1, 4096)], 0)


ACTIONS: dict[str, Action] = {
    "lookup": lambda path, _: os.stat(f"{path}.missing"),
    "stat": lambda _, fd: os.fstat(fd),
    "open": lambda path, _: os.open(path, os.O_RDWR | os.O_TRUNC),
    "read": lambda _, fd: os.pread(fd, 4, 0),
    "direct": read_direct,
    "append": append,
    "truncate": lambda _, fd: os.ftruncate(fd, 4),
    "mkdir": lambda path, _: os.mkdir(f"{path}.d"),
    "flock": lambda _, fd: fcntl.flock(fd, fcntl.LOCK_EX),
    "close": lambda _, fd: os.close(fd),
    "exit": lambda *_: time.sleep(60),
}
# SIGINT is handled by a function that exits after a query. SIGALRM is handled by one that returns.
CASES = [(name, number) for name in ACTIONS for number in (signal.SIGKILL, signal.SIGINT)]
CASES += [("append", signal.SIGALRM), ("stat", signal.SIGURG)]
SURVIVED = (signal.SIGALRM, signal.SIGURG)
# A handled signal ends none of these. They are listed with the content that they leave.
CHANGES = {"open": b"", "append": b"data+", "truncate": b"data", "mkdir": b"data", "close": b"data"}
BARRIER = FORK.Barrier(len(CASES) + 1, timeout=60)


def survives(name: str, number: int) -> bool:
    return number in SURVIVED or (number == signal.SIGINT and name in CHANGES)


def child(name: str, path: Path) -> None:
    # The kernel locks the directory for a change of its names.
    path.parent.mkdir()
    signal.signal(signal.SIGINT, lambda *_: None if name in CHANGES else os._exit(0))
    for number in SURVIVED:
        signal.signal(number, lambda *_: None)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND)
    os.write(fd, b"data")
    os.fsync(fd)
    if name in ("close", "exit"):
        fcntl.lockf(fd, fcntl.LOCK_EX)
    BARRIER.wait()
    BARRIER.wait()
    ACTIONS[name](path, fd)


def interrupt_all(children: list[BaseProcess]) -> None:
    time.sleep(2.5)  # leases expire, so nothing is served from a cache
    BARRIER.wait()
    time.sleep(1)
    for (_, number), process in zip(CASES, children):
        assert process.pid and process.is_alive(), f"{process.name} did not wait"
        os.kill(process.pid, number)
    began = time.monotonic()
    for case, process in sorted(zip(CASES, children), key=lambda case: -case[0][1]):
        if not survives(*case):
            while process.is_alive():
                assert time.monotonic() - began < LIMIT, f"{process.name} still waits"
                time.sleep(0.05)
            print(f"ok {process.name} ended within {time.monotonic() - began:.1f} s", flush=True)
    time.sleep(max(0, began + 7 - time.monotonic()))  # long enough for SIGALRM to interrupt
    for case, process in zip(CASES, children):
        assert process.is_alive() == survives(*case), f"{process.name} has stopped waiting"


def main() -> None:
    here = Path(tempfile.mkdtemp(prefix="outage.", dir=sys.argv[1]))
    there = Path(sys.argv[2], here.name)
    nodes = [int(pid) for pid in sys.argv[3:]]
    children: list[BaseProcess] = []
    for name, number in CASES:
        label = f"{name}-{number.name}"
        children.append(FORK.Process(target=child, name=label, args=(name, here / label / "file"), daemon=True))
        children[-1].start()
    BARRIER.wait()
    try:
        for pid in nodes:
            os.kill(pid, signal.SIGSTOP)
        interrupt_all(children)
    finally:
        for pid in nodes:
            os.kill(pid, signal.SIGCONT)
    for (name, number), process in zip(CASES, children):
        process.join()
        assert not survives(name, number) or process.exitcode == 0, f"{process.name} failed"
        with open(there / process.name / "file", "r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            fcntl.lockf(file, fcntl.LOCK_EX)
            content = file.read()
        expected = CHANGES.get(name, b"data") if survives(name, number) else b"data"
        assert content == expected, (process.name, content)
    shutil.rmtree(here)
    print("all done")


if __name__ == "__main__":
    main()

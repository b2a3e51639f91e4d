"""Finds, pauses and kills processes through /proc."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

from .checks import Poller

WORKER = "polyfs-worker"
until = Poller(60, 0.002)


def children(pid: int) -> Iterator[int]:
    for task in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            yield from map(int, task.read_text().split())


def name_of(pid: int) -> str:
    """Empty if the process is gone."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""


def command_lines() -> Iterator[tuple[int, list[str]]]:
    """The ID and the arguments of every process."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            yield int(process.name), os.fsdecode((process / "cmdline").read_bytes()).split("\0")


def worker(keeper: int) -> int:
    """The process that serves a mount's requests. It waits until there is exactly one."""

    def only() -> int | None:
        found = [pid for pid in children(keeper) if name_of(pid) == WORKER]
        return found[0] if len(found) == 1 else None

    return until(f"process {keeper} has one worker", only, pause=0.02)


def await_exit(pid: int) -> None:
    """Waits until its parent has reaped it."""
    until(f"process {pid} is gone", lambda: not name_of(pid))


def crash(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    await_exit(pid)


def await_stop(pid: int) -> None:
    until(f"process {pid} stops", lambda: "State:\tT" in Path(f"/proc/{pid}/status").read_text())


@contextlib.contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        await_stop(pid)
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def stop_descendants(pid: int) -> Iterator[int]:
    for child in children(pid):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            os.kill(child, signal.SIGSTOP)
            yield child
            yield from stop_descendants(child)


@contextlib.contextmanager
def frozen(init: int) -> Iterator[None]:
    """Stops a host's processes. Its kernel keeps all connections open."""
    stopped = [*stop_descendants(init), *stop_descendants(init)]
    yield
    for pid in reversed(stopped):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)

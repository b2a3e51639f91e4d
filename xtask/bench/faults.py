"""Measures the longest pause of a loop of synced writes while servers are killed or frozen."""

import argparse
import collections
import contextlib
import itertools
import os
import signal
import threading
import time
from pathlib import Path

from . import filesystems, sandbox
from .commands import wait_until
from .filesystems.base import Fault, Filesystem
from .options import positive, some_of
from .results import save

PEERS = ("polyfs", "glusterfs", "moosefs", "cephfs")
WARM_UP_SECONDS = 4
# Writes count as resumed if the last one is more recent than this.
RESUMED_SECONDS = 5


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--peers", type=some_of(PEERS), default=[], help=f"measure these too: {', '.join(PEERS[1:])}")
    parser.add_argument("--duration", type=positive, default=90, help="for how many seconds to watch each fault")


class Writer(threading.Thread):
    """Creates, writes, syncs and closes small files."""

    def __init__(self, directory: Path) -> None:
        super().__init__(daemon=True)
        self.directory, self.stopped = directory, threading.Event()
        self.completions: list[float] = []
        self.errors: collections.Counter[str] = collections.Counter()

    def run(self) -> None:
        for number in itertools.cycle(range(200)):
            if self.stopped.is_set():
                return
            try:
                with (self.directory / f"f{number}").open("wb", buffering=0) as file:
                    file.write(b"x" * 4096)
                    os.fsync(file.fileno())
                self.completions.append(time.monotonic())
            except OSError as error:
                self.errors[str(error.strerror)] += 1
                time.sleep(0.05)


def send(pids: list[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def measure(filesystem: Filesystem, fault: Fault, duration: float) -> dict[str, object]:
    writer = Writer(filesystem.point)
    writer.start()
    time.sleep(WARM_UP_SECONDS)
    pids = [pid for server in fault.servers for pid in filesystem.pids_of(server)]
    send(pids, fault.signal)
    began = time.monotonic()
    if fault.restart_after is not None and fault.restart_after < duration:
        time.sleep(fault.restart_after)
        filesystem.start_servers()
    time.sleep(max(0, began + duration - time.monotonic()))
    completions, errors, ended = list(writer.completions), dict(writer.errors), time.monotonic()
    writer.stopped.set()
    send(pids, signal.SIGCONT)
    filesystem.start_servers()
    wait_until("the last write", lambda: not writer.is_alive())
    times = [began, *(at for at in completions if at > began), ended]
    pause, pause_began = max((later - earlier, earlier) for earlier, later in itertools.pairwise(times))
    return {
        "label": f"{filesystem.name}: {fault.label}",
        "longest_pause_s": round(pause, 2),
        "pause_began_s": round(pause_began - began, 2),
        "resumed": len(times) > 2 and ended - times[-2] < RESUMED_SECONDS,
        "writes_per_s_before": round(sum(at <= began for at in completions) / WARM_UP_SECONDS, 1),
        "writes_per_s_after": round((len(times) - 2) / (ended - began), 1),
        "errors": errors,
    }


def main(options: argparse.Namespace) -> bool:
    names = list(dict.fromkeys(["polyfs", *options.peers]))
    home, results = sandbox.enter(options.disk, names), []
    for name in names:
        filesystem = filesystems.create(name, home, options.binary)
        filesystem.start()
        for number in range(len(filesystem.faults())):
            # Replicas catch up, and leaders settle.
            time.sleep(15 if number else 0)
            results.append(measure(filesystem, filesystem.faults()[number], options.duration))
            print(", ".join(f"{key} {value}" for key, value in results[-1].items()).removeprefix("label "), flush=True)
            save(results, options.out)
        filesystem.stop()
    return False

"""Counts the CPU time, context switches, disk bytes, system calls and FUSE requests of processes."""

import collections
import contextlib
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from ..commands import Failure, progress, run
from ..usage import cpu_seconds

OPCODES = {
    "LOOKUP": 1,
    "GETATTR": 3,
    "SETATTR": 4,
    "MKDIR": 9,
    "UNLINK": 10,
    "RENAME": 12,
    "LINK": 13,
    "OPEN": 14,
    "READ": 15,
    "WRITE": 16,
    "RELEASE": 18,
    "FSYNC": 20,
    "GETXATTR": 22,
    "FLUSH": 25,
    "OPENDIR": 27,
    "FSYNCDIR": 30,
    "GETLK": 31,
    "SETLK": 32,
    "CREATE": 35,
}
SYSTEM_CALLS = [
    *("fdatasync", "fsync", "pwritev2", "pwrite64", "preadv2", "pread64"),
    *("writev", "write", "sendto", "sendmsg", "recvfrom", "epoll_wait", "futex"),
]
# A command for perf: it prints a line once perf has begun, and ends when it reads one.
UNTIL_INPUT = ["--", "sh", "-c", "echo; read _; true"]
Groups = dict[str, list[int]]


def usage(groups: Groups) -> dict[str, float]:
    sums: dict[str, float] = collections.defaultdict(float)
    for group, pids in groups.items():
        sums[f"cpu_us.{group}"] = cpu_seconds(pids) * 1e6
        for pid in pids:
            with contextlib.suppress(OSError):
                io = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
                sums["disk_written"] += int(io["write_bytes"])
                sums["disk_read"] += int(io["read_bytes"])
                for task in Path(f"/proc/{pid}/task").iterdir():
                    name = "main" if task.name == str(pid) else re.sub(r"[-_]?\d+$", "", (task / "comm").read_text().strip())
                    nanoseconds, _, switches = map(int, (task / "schedstat").read_text().split())
                    sums[f"thread_us.{group}.{name}"] += nanoseconds / 1000
                    sums[f"switches.{group}"] += switches
    return sums


@contextlib.contextmanager
def record_profile(groups: Groups, file: Path) -> Iterator[None]:
    """Samples with `perf record`, and writes each group's shares by thread and function beside `file`."""
    pids = {group: ",".join(map(str, of_group)) for group, of_group in groups.items()}
    record = ["perf", "record", "-e", "cpu-clock", "-F", "4000", "--no-buildid", "-o", str(file), "-p", ",".join(pids.values())]
    child = subprocess.Popen([*record, *UNTIL_INPUT], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert child.stdout
    if not child.stdout.readline():
        raise Failure("perf cannot record a profile")
    try:
        yield
    finally:
        child.communicate("\n")
    for group, of_group in pids.items():
        report = ["perf", "report", "--stdio", "-i", str(file), f"--pid={of_group}", "--percentage=relative"]
        # `--pid` takes effect only with `pid` among the sort keys.
        text = "".join(run(*report, f"--sort={keys}") for keys in ("pid,dso", "pid,symbol"))
        file.with_suffix(f".{group}.txt").write_text(re.sub(r" +$", "", text, flags=re.MULTILINE))
        progress(f"wrote {file.with_suffix(f'.{group}.txt')}")


class Perf:
    """Counts with `perf stat` from its creation until `stop`."""

    def __init__(self, groups: Groups, points: list[Path]) -> None:
        self.children: list[tuple[subprocess.Popen[str], list[str]]] = []
        events = ",".join(["raw_syscalls:sys_enter", *(f"syscalls:sys_enter_{name}" for name in SYSTEM_CALLS)])
        for group, pids in groups.items():
            names = [f"syscalls.{group}.{name}" for name in ("all", *SYSTEM_CALLS)]
            self.start(names, ["-p", ",".join(map(str, pids)), "-e", events])
        devices = [point.stat().st_dev for point in points]
        ours = "||".join(f"connection=={os.major(it) << 20 | os.minor(it)}" for it in devices)
        filters = [f"({ours})", *(f"({ours})&&opcode=={code}" for code in OPCODES.values())]
        arguments = [word for it in filters for word in ("-e", "fuse:fuse_request_send", "--filter", it)]
        self.start([f"fuse.{name}" for name in ("all", *OPCODES)], ["-a", *arguments])

    def start(self, names: list[str], arguments: list[str]) -> None:
        command = ["perf", "stat", "-x,", *arguments, *UNTIL_INPUT]
        child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        assert child.stdout
        if not child.stdout.readline():
            raise Failure(f"perf cannot count {names[0]}: {child.communicate()[1].strip()[:300]}; use --no-perf")
        self.children.append((child, names))

    def stop(self) -> dict[str, float]:
        counts: dict[str, float] = {}
        for child, names in self.children:
            values = re.findall(r"^(\d+|<not \w+>),", child.communicate("\n")[1], re.MULTILINE)
            counts |= {name: int(value) if value.isdigit() else 0 for name, value in zip(names, values, strict=True)}
        return counts

"""Three nodes, each with a network namespace and the disk of `disk.c`."""

import json
import os
import struct
import time
from pathlib import Path
from typing import Any

from testkit.commands import kill

from ..commands import Failure, Word, run, wait_until
from ..filesystems.polyfs import PolyFs
from ..usage import cpu_seconds, megabytes

Figures = dict[str, float]
SHARED = struct.Struct("3q")
PATIENCE_SECONDS = 1800


class Cluster(PolyFs):
    def __init__(self, home: Path, binary: Path) -> None:
        super().__init__("capacity", home, binary, "10.79.0", is_bridged=True)
        library = self.runtime / "disk.so"
        run("cc", "-O2", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("disk.c"))
        for node in self.hosts:
            (self.runtime / node).write_bytes(bytes(SHARED.size))
            self.enter[node] += ["env", f"LD_PRELOAD={library}", f"BENCH_DISK={self.runtime / node}"]
        self.mount_options: dict[Path, list[Word]] = {}

    def mount_command(self, point: Path) -> list[Word]:
        return [*super().mount_command(point), *self.mount_options.get(point, [])]

    def mount_beside(self, name: str, *options: Word) -> Path:
        point = self.point.with_name(name)
        self.mount_options[point] = list(options)
        self.mount(point)
        return point

    def set_seek_time(self, milliseconds: int) -> None:
        for node in self.hosts:
            with (self.runtime / node).open("r+b") as file:
                file.write(struct.pack("q", milliseconds * 1000))

    def set(self, name: str, value: Word) -> None:
        command = self.command("settings", "set", name, value, "--yes")
        wait_until(f"the setting {name}", lambda: run(*command))

    def status(self) -> Any:
        """Also of a cluster that is not healthy."""
        status = json.loads(run(*self.command("status", "--json"), accept=tuple(range(8))) or "{}")
        if "nodes" not in status:
            raise Failure(f"no status: {status}")
        return status

    def is_up(self, node: str) -> bool:
        return any(it["address"].startswith(f"{self.hosts[node]}:") and it["state"] == "alive" for it in self.status()["nodes"])

    def fsck_megabytes(self) -> float:
        fsck = self.spawn("fsck", *self.command("fsck"))
        _, fsck.returncode, usage = os.wait4(fsck.pid, 0)
        if fsck.returncode:
            raise Failure(f"fsck failed; see {self.logs}")
        return usage.ru_maxrss * 1024 / 1e6

    def regions(self) -> int:
        regions = self.status()["regions"]
        return int(regions["meta"] + regions["data"])

    def await_health(self) -> None:
        wait_until("the cluster to be healthy", self.is_healthy, limit=PATIENCE_SECONDS, pause=2)

    def kill(self, node: str) -> None:
        kill(self.servers[node])

    def running(self) -> list[int]:
        return [self.servers[node].pid for node in self.hosts if self.servers[node].poll() is None]

    def cpu_seconds(self) -> float:
        """The mean over the running nodes."""
        return cpu_seconds(self.running()) / len(self.running())

    def cpu_percent(self, seconds: float = 10) -> float:
        before = self.cpu_seconds()
        time.sleep(seconds)
        return (self.cpu_seconds() - before) / seconds * 100

    def megabytes(self) -> float:
        """The most anonymous memory of any node."""
        return max(megabytes(pid, "RssAnon", "status") for pid in self.running())

    def database_reads(self, node: str) -> tuple[int, int]:
        """The calls and their bytes, over all of the node's processes."""
        _, calls, size = SHARED.unpack((self.runtime / node).read_bytes())
        return calls, size

    def written_bytes(self) -> float:
        """The mean over the running nodes, to their disks."""
        counters = [Path(f"/proc/{pid}/io").read_text().split() for pid in self.running()]
        return sum(int(it[it.index("write_bytes:") + 1]) for it in counters) / len(counters)

    def received_bytes(self, node: str) -> int:
        line = next(it for it in Path("/proc/net/dev").read_text().splitlines() if it.split()[0] == f"{node}:")
        return int(line.split()[9])

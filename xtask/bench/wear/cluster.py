"""Three nodes with TLS, each with its own host, disk and waypoint, and a fourth disk for the plain filesystem."""

import contextlib
import statistics
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from ..commands import wait_until
from ..filesystems.polyfs import NODE_PORT, PolyFs
from ..topology.hosts import NETWORK, enter, number_of
from .disk import Counts, Disk

PLAIN = "plain"
# The hosts' links carry bare IP packets.
ETHERNET_HEADER_BYTES = 14


@dataclass
class Window:
    """By how much the disks' counters grew during a measurement."""

    nodes: list[Counts] = field(default_factory=list)
    plain: Counts = field(default_factory=dict)

    def mean(self, counter: str) -> float:
        return statistics.mean(node[counter] for node in self.nodes)

    def total(self, counter: str) -> float:
        return sum(node[counter] for node in self.nodes)


class Cluster(PolyFs):
    """`kind` is the filesystem of all four disks. Mounts run outside the nodes' hosts."""

    def __init__(self, name: str, home: Path, binary: Path, kind: str) -> None:
        super().__init__(name, home, binary, NETWORK, has_secret=True)
        self.waypoint = ",".join(self.hosts.values())
        self.enter = {node: enter(number_of(host)) for node, host in self.hosts.items()}
        self.disks = {disk: Disk(self.data / disk, kind) for disk in (*self.hosts, PLAIN)}
        self.plain = self.disks[PLAIN].point

    def start_servers(self) -> None:
        for node, host in self.hosts.items():
            listen = f"{host}:{NODE_PORT}"
            self.serve(node, *self.command("node", "--data", self.data / node, "--listen", listen, "--serve-waypoint"))
        wait_until(f"{self.name} to be healthy", lambda: self.is_healthy() and not self.status()["moves"], pause=1)

    def link_bytes(self, node: str) -> int:
        """In both directions."""
        devices = Path(f"/proc/{self.servers[node].pid}/net/dev").read_text()
        fields = devices.partition(f"lan{number_of(self.hosts[node])}:")[2].split()
        received, sent = (int(fields[at]) + int(fields[at + 1]) * ETHERNET_HEADER_BYTES for at in (0, 8))
        return received + sent

    def counts(self) -> dict[str, Counts]:
        self.check()
        return {name: disk.counts() for name, disk in self.disks.items()}

    @contextlib.contextmanager
    def window(self) -> Iterator[Window]:
        """The result is filled in when the block ends."""
        window, before = Window(), self.counts()
        yield window
        # A sync of a clean filesystem may cause no flush.
        growth = {name: {key: max(0, it[key] - before[name][key]) for key in it} for name, it in self.counts().items()}
        window.plain = growth.pop(PLAIN)
        window.nodes = list(growth.values())

    def stop(self) -> None:
        super().stop()
        for disk in self.disks.values():
            disk.unmount()

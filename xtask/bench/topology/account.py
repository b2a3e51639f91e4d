"""What one transaction costs in syncs, traffic and CPU time."""

import os
from pathlib import Path

from ..usage import cpu_seconds
from .cluster import Cluster, Figures
from .hosts import NUMBERS


def processes(cluster: Cluster) -> dict[str, list[int]]:
    """By figure. The sandbox has its own PID namespace, so all further processes are the database and its clients."""
    pids = cluster.filesystem.pids()
    known = {"cpu_mount": pids["client"], "cpu_servers": pids["server"], "cpu_links": [cluster.hosts.switch.pid]}
    running = {int(entry.name) for entry in Path("/proc").glob("[0-9]*")}
    return {"cpu_programs": list(running.difference([os.getpid()], *known.values()))} | known


class Account:
    """Counts from its creation, for the processes that run at that time."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.processes = cluster, processes(cluster)
        self.before = self.totals()

    def totals(self) -> Figures:
        hosts = self.cluster.hosts
        sent = {f"host{number}": size / 1000 for number, size in zip(NUMBERS, hosts.sent_bytes(), strict=True)}
        cpu = {figure: 1000 * cpu_seconds(pids) for figure, pids in self.processes.items()}
        return {"server_syncs": float(hosts.syncs())} | sent | cpu

    def per(self, transactions: int) -> Figures:
        """The other hosts are ranked by traffic, since their roles differ between clusters."""
        figures = {name: (total - self.before[name]) / transactions for name, total in self.totals().items()}
        own = figures.pop(f"host{self.cluster.host}")
        third, second = sorted(figures.pop(f"host{number}") for number in NUMBERS if number != self.cluster.host)
        return figures | {"sent_own": own, "sent_second": second, "sent_third": third}

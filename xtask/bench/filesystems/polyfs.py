"""PolyFS: a waypoint and three nodes, each a process."""

import json
import signal
from pathlib import Path
from typing import Any

from testkit.commands import is_healthy

from ..commands import Word, run, wait_until
from .base import Fault, Filesystem

WAYPOINT_PORT, NODE_PORT, HTTP_PORT = 7790, 7791, 7780


class PolyFs(Filesystem):
    """`network` is the first three bytes of its addresses.

    With `is_bridged`, each node has its own network namespace, so every connection uses TCP. `database` names a volume
    that is created with `--for database`, and that the main mount uses.
    """

    def __init__(
        self,
        name: str,
        home: Path,
        binary: Path,
        network: str,
        *,
        metadata: str = "replicated",
        has_secret: bool = False,
        has_disk_key: bool = False,
        is_bridged: bool = False,
        has_metrics: bool = False,
        database: str | None = None,
    ) -> None:
        super().__init__(name, home)
        self.binary, self.metadata, self.has_metrics = binary, metadata, has_metrics
        self.database = database
        self.hosts = {f"node{number}": f"{network}.{number}" for number in (1, 2, 3)}
        self.gateway = f"{network}.254"
        self.waypoint = f"{self.gateway}:{WAYPOINT_PORT}"
        self.secret = self.create_secret("secret") if has_secret else []
        self.disk_key = self.create_secret("disk-key") if has_disk_key else []
        if is_bridged:
            self.create_bridge()

    def create_secret(self, name: str) -> list[Word]:
        """Returns the flag `--NAME-file` for it."""
        file = self.runtime / name
        file.touch(0o600)
        file.write_text(run(self.binary, "secret", "new"))
        return [f"--{name}-file", file]

    def create_bridge(self) -> None:
        run("ip", "link", "add", "switch", "up", "type", "bridge")
        run("ip", "address", "add", f"{self.gateway}/24", "dev", "switch")
        for node, host in self.hosts.items():
            run("ip", "netns", "add", node)
            run("ip", "link", "add", node, "up", "master", "switch", "type", "veth", "peer", "name", "eth0", "netns", node)
            run("ip", "-n", node, "address", "add", f"{host}/24", "dev", "eth0")
            for device in ("eth0", "lo"):
                run("ip", "-n", node, "link", "set", device, "up")
            self.enter[node] = ["nsenter", f"--net=/run/netns/{node}"]

    def command(self, *words: Word) -> list[Word]:
        return [self.binary, *words, "--waypoint", self.waypoint, *self.secret]

    def addresses(self) -> list[str]:
        return [self.waypoint, *(f"{host}:{NODE_PORT}" for host in self.hosts.values())]

    def status(self) -> Any:
        return json.loads(run(*self.command("status", "--json")))

    def master(self) -> str:
        """The server that is the master."""
        status = self.status()
        address = next(node["address"] for node in status["nodes"] if node["id"] == status["master"])
        return next(node for node, host in self.hosts.items() if address == f"{host}:{NODE_PORT}")

    def is_healthy(self) -> bool:
        return is_healthy(self.status(), len(self.hosts))

    def set_metadata(self, mode: str) -> None:
        self.metadata = mode
        run(*self.command("volume", "set", "default", "--metadata", mode))

    def start_node(self, node: str) -> None:
        host = self.hosts[node]
        http = ["--http", f"{host}:{HTTP_PORT}"] if self.has_metrics else []
        command = self.command("node", "--data", self.data / node, "--listen", f"{host}:{NODE_PORT}", *http, *self.disk_key)
        self.serve(node, *command)

    def start_servers(self) -> None:
        self.serve("waypoint", self.binary, "waypoint", "--listen", self.waypoint, *self.secret)
        for node in self.hosts:
            self.start_node(node)
        wait_until(f"{self.name} to be healthy", self.is_healthy, pause=1)
        if self.metadata != "replicated":
            self.set_metadata(self.metadata)
        if self.database:
            run(*self.command("volume", "create", self.database, "--for", "database"))

    def mount_command(self, point: Path) -> list[Word]:
        volume = ["--volume", self.database] if self.database and point == self.point else []
        return self.command("mount", point, "--wait", "60s", *volume)

    def faults(self) -> list[Fault]:
        master = (self.master(),)
        return [Fault("kill -9 the master's node", master), Fault("freeze the master's node", master, signal.SIGSTOP)]

"""GlusterFS: three servers with a brick each, and a volume with three replicas. fsync waits for all bricks."""

import contextlib
import signal
from pathlib import Path

from .. import packages
from ..commands import Word, run, wait_until
from .base import Fault, Filesystem


class GlusterFs(Filesystem):
    """`group` names a set of volume options that GlusterFS ships."""

    def __init__(self, name: str, home: Path, network: str = "127.1.1", group: str | None = None) -> None:
        super().__init__(name, home)
        self.group = group
        self.hosts = {f"server{number}": f"{network}.{number}" for number in (1, 2, 3)}

    def gluster(self, *words: Word) -> str:
        socket = self.runtime / "server1/glusterd.sock"
        return run("gluster", "--mode=script", "--wignore", f"--glusterd-sock={socket}", *words)

    def start_daemon(self, server: str) -> None:
        data, runtime, logs = self.data / server, self.runtime / server, self.logs / server
        for directory in (data / "glusterd", data / "brick", runtime, logs):
            directory.mkdir(parents=True, exist_ok=True)
        settings = {
            "working-directory": data / "glusterd",
            "transport.socket.bind-address": self.hosts[server],
            "run-directory": runtime,
            "glusterd-sockfile": runtime / "glusterd.sock",
            "cluster-test-mode": logs,
        }
        options = [f"--xlator-option=management.{name}={value}" for name, value in settings.items()]
        options.append(f"--volfile={packages.file('glusterfs', 'etc/glusterfs/glusterd.vol')}")
        self.serve(server, "glusterd", "--no-daemon", f"--log-file={logs}/glusterd.log", *options)

    def start_servers(self) -> None:
        is_new = not self.servers
        for directory in ("/var/log/glusterfs", "/run/gluster"):
            Path(directory).mkdir(exist_ok=True)
        for server in self.hosts:
            self.start_daemon(server)
        wait_until("glusterd", lambda: self.gluster("pool", "list"))
        if is_new:
            others = list(self.hosts.values())[1:]
            wait_until("the other servers", lambda: all(self.gluster("peer", "probe", host) for host in others))
        wait_until("the pool", lambda: self.gluster("peer", "status").count("Peer in Cluster (Connected)") == 2)
        if is_new:
            bricks = [f"{host}:{self.data}/{server}/brick" for server, host in self.hosts.items()]
            self.gluster("volume", "create", "vol", "replica", 3, *bricks, "force")
            if self.group:
                settings = packages.file("glusterfs", f"var/lib/glusterd/groups/{self.group}").read_text()
                self.gluster("volume", "set", "vol", *settings.replace("=", " ").split())
        self.gluster("volume", "start", "vol", "force")
        wait_until("the bricks", lambda: self.gluster("volume", "status", "vol", "detail", "--xml").count("<status>1<") == 3)

    def mount_command(self, point: Path) -> list[Word]:
        servers = [f"--volfile-server={host}" for host in self.hosts.values()]
        return ["glusterfs", "--no-daemon", *servers, "--volfile-id=/vol", f"--log-file={self.logs}/client.log", point]

    def pids_of(self, server: str) -> list[int]:
        """The brick and the self-heal daemon detach themselves."""
        pids = set(super().pids_of(server))
        for file in (self.runtime / server).rglob("*.pid"):
            with contextlib.suppress(OSError, ValueError):
                pids.add(int(file.read_text()))
        return sorted(pids)

    def faults(self) -> list[Fault]:
        return [Fault("kill -9 a server", ("server2",)), Fault("freeze a server", ("server2",), signal.SIGSTOP)]

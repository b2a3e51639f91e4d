"""What all filesystems share: their directories, processes and mounts."""

import contextlib
import os
import shutil
import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path

from testkit.commands import Process, spawn

from ..commands import Failure, Word, progress, run, wait_until
from ..usage import megabytes, with_descendants

# The exit code of umount if a helper of the client has unmounted it first.
NOT_MOUNTED = 32


@dataclass(frozen=True)
class Fault:
    """A signal to some servers. SIGSTOP stands for a lost host."""

    label: str
    servers: tuple[str, ...]
    signal: int = signal.SIGKILL
    restart_after: float | None = None


def is_mounted(point: Path) -> bool:
    """Does not touch the mount, which would hang without its server."""
    escaped = str(point).replace(" ", r"\040")
    return f" {escaped} fuse" in Path("/proc/mounts").read_text()


def kill(pids: list[int]) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class Filesystem:
    """Some servers and their mounts. The sandbox ends whatever is still running."""

    def __init__(self, name: str, home: Path) -> None:
        self.name = name
        self.point = home / "mnt" / name
        self.data, self.runtime, self.logs = (home / part / name for part in ("data", "run", "log"))
        for directory in (self.point, self.data, self.runtime, self.logs):
            directory.mkdir(parents=True, exist_ok=True)
        self.servers: dict[str, Process] = {}
        self.clients: dict[Path, Process] = {}
        # The address of each server.
        self.hosts: dict[str, str] = {}
        # Command prefixes that enter namespaces, by server. The key "mount" applies to new clients.
        self.enter: dict[str, list[Word]] = {}
        self.peak_mb = {"server": 0.0, "client": 0.0}

    def start_servers(self) -> None:
        """Starts the servers that are not running, and waits until they serve."""

    def mount_command(self, point: Path) -> list[Word] | None:
        """A client that stays in the foreground; `None` if the filesystem needs none."""
        return None

    def configure(self) -> None:
        """Runs after the first mount."""

    def faults(self) -> list[Fault]:
        """The faults to measure. The list may depend on which servers lead at the moment."""
        return []

    def start(self) -> None:
        progress(f"starting {self.name}")
        self.start_servers()
        self.mount(self.point)
        self.configure()

    def spawn(self, log: str, *command: Word) -> Process:
        try:
            return spawn(*command, log=self.logs / f"{log}.out", stdin=subprocess.DEVNULL, start_new_session=True)
        except OSError as error:
            raise Failure(f"cannot run {command[0]}: {error.strerror}") from error

    def serve(self, name: str, *command: Word) -> None:
        if name not in self.servers or self.servers[name].poll() is not None:
            self.servers[name] = self.spawn(name, *self.enter.get(name, []), *command)

    def mount(self, point: Path, *options: Word) -> None:
        if command := self.mount_command(point):
            point.mkdir(exist_ok=True)
            client = self.clients[point] = self.spawn(f"mount-{point.name}", *self.enter.get("mount", []), *command, *options)
            wait_until(f"the mount at {point}", lambda: is_mounted(point) or client.poll() is not None, pause=0.05)
            if client.poll() is not None:
                raise Failure(f"the client of {self.name} exited with {client.returncode}; see {self.logs}")
            wait_until(f"a response from {point}", point.stat)

    def unmount(self, point: Path) -> None:
        if client := self.clients.get(point):
            self.note_memory()
            wait_until(f"the unmount of {point}", lambda: not is_mounted(point) or run("umount", point) == "", limit=30)
            wait_until(f"the client of {point} to exit", lambda: client.poll() is not None, pause=0.05)
            del self.clients[point]

    def remount(self) -> None:
        """Replaces the client, which empties its caches."""
        self.unmount(self.point)
        self.mount(self.point)

    def pids_of(self, server: str) -> list[int]:
        return with_descendants([self.servers[server].pid])

    def pids(self) -> dict[str, list[int]]:
        return {
            "server": [pid for server in self.servers for pid in self.pids_of(server)],
            "client": with_descendants(client.pid for client in self.clients.values()),
        }

    def note_memory(self) -> dict[str, float]:
        """By role, the highest resident memory that any process has had."""
        for role, pids in self.pids().items():
            self.peak_mb[role] = max([self.peak_mb[role], *(round(megabytes(pid, "VmHWM", "status")) for pid in pids)])
        return self.peak_mb

    def check(self) -> None:
        for name, process in [*self.servers.items(), *self.clients.items()]:
            if process.poll() is not None:
                raise Failure(f"{name} exited with {process.returncode}; see {self.logs}")

    def kill_clients(self) -> None:
        """Makes the calls on their mounts fail. Any thread may call this."""
        kill(with_descendants(client.pid for client in list(self.clients.values()) if client.returncode is None))

    def detach_mounts(self) -> None:
        self.kill_clients()
        if points := list(filter(is_mounted, self.clients)):
            run("umount", "--lazy", "--no-canonicalize", "--internal-only", *points, accept=(0, NOT_MOUNTED))
        self.clients.clear()

    def recover(self) -> None:
        """Restarts the servers that have exited, and replaces the client."""
        self.note_memory()
        self.detach_mounts()
        if any(server.poll() is not None for server in self.servers.values()):
            self.start_servers()
        self.mount(self.point)

    def stop(self) -> None:
        """Kills the processes and deletes their data, which cannot block on a mount."""
        self.detach_mounts()
        kill(self.pids()["server"])
        for server in self.servers.values():
            server.wait()
        self.servers.clear()
        shutil.rmtree(self.data, ignore_errors=True)

"""Machines in namespaces of their own, on one switch, and a shell with a clean environment to control them."""

import abc
import os
import signal
import uuid
from pathlib import Path
from subprocess import PIPE
from typing import Any

from .checks import Poller
from .commands import Done, Process, capture, output, start
from .disks import Disk

WORK = Path.cwd()
CGROUP = f"polyfs-test-{uuid.uuid4()}"
DOCKER_ROOT = os.environ.get("POLYFS_DOCKER_ROOT", "")
ENVIRONMENT = {
    "PATH": (DOCKER_ROOT and f"{DOCKER_ROOT}/clients:")
    + "/usr/sbin:/usr/bin:/sbin:/bin",
    "DOCKER_ROOT": DOCKER_ROOT,
    "HOME": str(WORK),
    "POLYFS_NO_SECRET": "1",
    "POLYFS_WAYPOINT_STATE": "/dev/null",
    "DOCKER_SERVICE_PREFER_OFFLINE_IMAGE": "1",
    "COMPOSE_HTTP_TIMEOUT": "180",
}
SWITCH = """
mount --make-rshared /
ip link set lo up
ip link add switch type bridge
ip addr add 10.77.0.254/24 dev switch
ip link set switch up
filter=/proc/sys/net/bridge/bridge-nf-call-iptables
[ ! -e $filter ] || echo 0 >$filter
"""
until = Poller(240, 1, reports=True)


def attempt(script: str, **variables: str) -> Done:
    return capture("bash", "-euo", "pipefail", "-c", script, env=ENVIRONMENT | variables, text="", limit=400)


def sh(script: str) -> str:
    return output(attempt(script))


def create_switch() -> None:
    assert os.getpid() == 1, "run this under `unshare --net --pid --mount-proc --fork`"
    sh(SWITCH)


class Machine(abc.ABC):
    """`pid` is its first process, or 0 while it is off."""

    def __init__(self, kind: str, number: int) -> None:
        self.number, self.address = number, f"10.77.0.{number}"
        self.name = f"{kind}{number}"
        self.home = WORK / self.name
        self.machine: Process | None = None
        self.pid = 0
        self.disk: Disk | None = None

    def boot(self, *command: str, log: str, **options: Any) -> Process:
        """The only child of `command` must print a line, and then read one before it uses the network."""
        self.machine = start(*command, log=self.home / log, cwd=self.home, stdin=PIPE, **options)
        self.pid = int(sh(f"cat /proc/{self.machine.pid}/task/*/children"))
        return self.machine

    def connect(self) -> None:
        """Gives it eth0, and lets its boot continue."""
        peer = f"name eth0 address 02:00:00:77:00:{self.number:02} netns {self.pid}"
        sh(f"ip link add {self.name} up master switch type veth peer {peer}")
        assert self.machine and self.machine.stdin
        self.machine.stdin.write("\n")
        self.machine.stdin.close()

    def power_off(self) -> None:
        """Cuts the link first, so peers see no reset. Only a `Disk` loses writes."""
        if self.machine:
            attempt(f"ip link del {self.name}")
            if self.disk:
                self.disk.fail()
            if self.pid:
                os.kill(self.pid, signal.SIGKILL)
            self.machine.wait(120)
            self.machine, self.pid = None, 0
            if self.disk:
                self.disk.recover()

    @abc.abstractmethod
    def attempt(self, script: str) -> Done:
        """Runs a script for this machine."""

    def sh(self, script: str) -> str:
        return output(self.attempt(script))

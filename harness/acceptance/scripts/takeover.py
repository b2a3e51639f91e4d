"""Fails the host of a database on an exclusive volume, under load: takeover.py ENGINE BINARY.

The script is the first process of new PID, mount and network namespaces, and runs three nodes.
Each instance of the database gets a new host, with a mount of its own. Clients have a separate
network, so they notice any commit that a partitioned instance still acknowledges.
"""

import contextlib
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from takeover_engines import ENGINES, Engine
from testkit.checks import passed
from testkit.commands import Process, is_healthy, isolate, spawn, start
from testkit.machines import ENVIRONMENT, WORK, attempt, sh, until
from testkit.processes import frozen

NETWORKS = {"storage": "10.77.0", "clients": "10.77.1"}
CLIENTS = 4
COMMITS_PER_HOST = 1000


class DataLoss(AssertionError):
    """An acknowledged commit is missing, or the database cannot start on its files."""


class Host:
    """Mounts the volume as soon as it is free, and starts the database."""

    numbers = itertools.count(10)

    def __init__(self, engine: type[Engine], settings: str, volume: str = "db") -> None:
        self.number = next(self.numbers)
        self.pid = self.boot()
        address = f"{NETWORKS['clients']}.{self.number}"
        self.engine = engine(address, f"/proc/{self.pid}/root/run/db")
        self.spawn("mount", f"polyfs mount /run/db --volume {volume} --wait 2min")
        until("the volume is mounted", lambda: self.has_printed("mounted"))
        server = self.spawn("server", f"cd /run/db; {self.engine.server()} {settings}")

        def is_ready() -> bool:
            if server.poll() is not None:
                raise DataLoss(f"the server exited: {self.log('server').read_text()}")
            return attempt(self.engine.probe()).returncode == 0

        until("the database is up", is_ready)

    def boot(self) -> int:
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        init = "mount -t tmpfs run /run; mkdir /run/db; echo; sleep infinity & wait"
        machine = start(*unshare, "sh", "-ec", init, log=f"init{self.number}.log")
        pid = int(sh(f"cat /proc/{machine.pid}/task/*/children"))
        ip = f"nsenter -t {pid} -n ip"
        for name, prefix in NETWORKS.items():
            sh(f"""ip link add {name}{self.number} up master {name} type veth peer {name} netns {pid}
                {ip} address add {prefix}.{self.number}/24 dev {name}
                {ip} link set {name} up; {ip} link set lo up""")
        return pid

    def log(self, name: str) -> Path:
        return Path(f"host{self.number}-{name}.log")

    def has_printed(self, word: str) -> bool:
        return f"\n{word}" in "\n" + self.log("mount").read_text()

    def spawn(self, name: str, script: str) -> subprocess.Popen[bytes]:
        """The script becomes a child of the host's init. The result lasts as long as it does."""
        command = ["nsenter", "-t", str(self.pid), "-m", "-n", "-p", "sh", "-c"]
        command.append(f"({script}) &")
        pipe, merged = subprocess.PIPE, subprocess.STDOUT
        with (
            subprocess.Popen(
                command, env=ENVIRONMENT, stdout=pipe, stderr=merged
            ) as it,
            self.log(name).open("w") as log,
        ):
            return subprocess.Popen(["cat"], stdin=it.stdout, stdout=log)

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)


class Ledger:
    """Commits rows, and records those that were acknowledged."""

    def __init__(self) -> None:
        self.keys = itertools.count()
        self.rows: dict[int, str] = {}

    def write(self, engine: Engine) -> None:
        """Ends at the first commit that fails."""
        with contextlib.suppress(OSError), engine.connect() as put:
            while True:
                key = next(self.keys)
                value = random.randbytes(random.randint(1, 3000)).hex()
                if not put(key, value):
                    return
                self.rows[key] = value

    def start_client(self, engine: Engine) -> threading.Thread:
        client = threading.Thread(target=self.write, args=[engine], daemon=True)
        client.start()
        return client

    def load(self, engine: Engine) -> None:
        """Returns while the clients are still committing."""
        goal = len(self.rows) + COMMITS_PER_HOST + random.randrange(COMMITS_PER_HOST)
        clients = [self.start_client(engine) for _ in range(CLIENTS)]
        while len(self.rows) < goal:
            assert all(it.is_alive() for it in clients), (
                "a commit failed without a fault"
            )
            time.sleep(0.05)

    def verify(self, engine: Engine) -> None:
        expected, found = self.rows.copy(), engine.rows()
        if lost := [key for key, value in expected.items() if found.get(key) != value]:
            raise DataLoss(
                f"{len(lost)} acknowledged rows are lost, from key {lost[0]}"
            )
        engine.check()
        passed(f"all {len(expected)} rows are there, and the engine's check passes")


def freeze(host: Host) -> AbstractContextManager[None]:
    return frozen(host.pid)


@contextlib.contextmanager
def partition(host: Host) -> Iterator[None]:
    sh(f"ip link set storage{host.number} master nowhere")
    yield
    sh(f"ip link set storage{host.number} master storage")


@contextlib.contextmanager
def kill(host: Host) -> Iterator[None]:
    host.kill()
    yield


def survive(
    fault: Callable[[Host], AbstractContextManager[None]], old: Host, ledger: Ledger
) -> Host:
    """Returns the successor. It cannot have a row that the old instance commits late."""
    ledger.load(old.engine)
    began = time.monotonic()
    with fault(old):
        new = Host(type(old.engine), old.engine.SYNCED)
        passed(f"{fault.__name__}: took over in {time.monotonic() - began:.0f} s")
    if fault is not kill:
        until("the old mount is fenced", lambda: old.has_printed("fenced"))
        ledger.start_client(old.engine).join(5)
        old.kill()
    ledger.verify(new.engine)
    return new


def start_node(number: int) -> Process:
    address = f"{NETWORKS['storage']}.{number}"
    command = ["polyfs", "node", "--data", f"n{number}", "--listen", address]
    command += ["--serve-waypoint"] if number == 1 else []
    return spawn(*command, log=f"n{number}.log", env=ENVIRONMENT)


def start_cluster(binary: str) -> list[Process]:
    isolate()
    storage = NETWORKS["storage"]
    ENVIRONMENT["PATH"] = f"{WORK}/bin:{ENVIRONMENT['PATH']}"
    ENVIRONMENT["POLYFS_WAYPOINT"] = f"{storage}.1"
    ENVIRONMENT["POLYFS_SECRET_FILE"] = f"{WORK}/secret"
    sh(f"""mkdir bin; ln -s '{binary}' bin/polyfs; umask 077; polyfs secret new >secret
        ip link add nowhere type bridge""")
    for name, prefix in NETWORKS.items():
        sh(f"""ip link add {name} address 02:00:00:77:00:01 up type bridge
            for it in 1 2 3; do ip address add {prefix}.$it/24 dev {name}; done""")
    nodes = [start_node(number) for number in (1, 2, 3)]

    def status() -> Any:
        return json.loads(attempt("polyfs status --json").stdout or "{}")

    until("the cluster is up", lambda: is_healthy(status(), 3))
    return nodes


def main(engine: type[Engine]) -> None:
    sh("polyfs volume create db --exclusive")
    host, ledger = Host(engine, engine.SYNCED), Ledger()
    # The last successor reads whatever the fenced hosts did after their return.
    for fault in freeze, partition, kill:
        host = survive(fault, host, ledger)

    # An engine that syncs once a second may happen to lose nothing.
    for _ in range(3):
        host.kill()
        try:
            host = survive(partition, Host(engine, engine.UNSYNCED), ledger)
        except DataLoss as loss:
            passed(f"the check fails with the engine's syncs off: {loss}")
            break
    else:
        raise AssertionError("the check passes even with the engine's syncs off")
    sh("polyfs fsck")
    assert not attempt("grep panicked n?.log host*-mount.log").stdout


if __name__ == "__main__":
    start_cluster(sys.argv[2])
    main(ENGINES[sys.argv[1]])

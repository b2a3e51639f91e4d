"""Tests `--for database` and a volume's timeout: database_volumes.py BINARY TOOLS CASE.

It runs as testkit/cluster.py describes.
"""

import contextlib
import errno
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from backups import backup
from testkit.checks import passed
from testkit.cluster import Cluster, main, mount_at, run, spawn
from testkit.commands import Process, sh
from testkit.processes import paused

DATABASE = True, True, "never"
CONTAINER = ["unshare", "--pid", "--fork", "--mount-proc", "--propagation=unchanged"]
FILE_CALLS = "fdatasync", "write", "read", "create", "truncate", "try-lock"
# Leases expire within this time, so nothing is served from a cache.
LEASE_SECONDS = 2.5


def options(words: str) -> Any:
    """Runs a volume command. Returns whether its volume is exclusive and local, and its timeout."""
    it = json.loads(run(f"volume {words} --json"))["volume"]
    return it["exclusive"], bool(it["policy"] and it["policy"]["local"]), it["timeout"]


@contextlib.contextmanager
def outage(cluster: Cluster) -> Iterator[None]:
    with paused(cluster.nodes[0].pid):
        time.sleep(LEASE_SECONDS)
        yield


def check_commands() -> None:
    assert options("create db --for database") == DATABASE
    assert options("create db --for database") == DATABASE
    assert "never" in run("volume show db")
    run("volume create db --timeout 1min", 1, "already exists")
    assert options("create plain") == (False, False, None)
    assert options("create old --exclusive") == (True, True, None)
    assert "timeout" not in run("volume show old")
    overridden = "--for database --exclusive=false --timeout 5min"
    assert options(f"create shared {overridden}") == (False, True, "300s")
    assert options("create far --for database --local=false") == (True, False, "never")
    assert options("set far --for database") == DATABASE
    assert options("set far --timeout default") == (True, True, None)
    run("volume set plain --for database", 0, "--local is not set")
    assert options("show plain") == (True, False, "never")
    passed("the preset sets three options, and flags override it")


def check_copies() -> None:
    assert options("clone db clone") == DATABASE
    assert options("clone db brief --timeout 9s") == (True, True, "9s")
    assert options("clone default promoted --for database") == DATABASE
    run("snapshot create db monday")
    run("snapshot restore db monday")
    run("volume copy db copy")
    run("volume copy plain --local")
    backup("create db repository")
    backup("restore repository --to-volume restored")
    run("volume export db db.tar")
    run("volume import imported db.tar --for database")
    for name in "db", "copy", "plain", "restored", "imported":
        assert options(f"show {name}") == DATABASE, name
    passed("clones, restores, copies, backups and imports have the options")


def check_precedence(cluster: Cluster) -> None:
    run("volume create web --timeout never")
    mount_at("mnt/following", "--volume web")
    mount_at("mnt/own", "--volume web --timeout never")
    run("volume set web --timeout 2s")
    with ThreadPoolExecutor() as pool, outage(cluster):
        own = pool.submit(os.path.exists, "mnt/own/missing")
        failure = pool.submit(os.stat, "mnt/following/missing").exception(25)
        assert isinstance(failure, OSError) and failure.errno == errno.EIO, failure
        time.sleep(2)
        assert not own.done()
    passed("a running mount follows its volume's timeout, unless it has its own")


def check_options() -> None:
    cluster = Cluster(0)
    check_commands()
    check_copies()
    check_precedence(cluster)


class Caller:
    """A process of signalled_call.py."""

    def __init__(self, call: str, point: str, wrapper: list[str]) -> None:
        script, pipe = Path(__file__).with_name("signalled_call.py"), subprocess.PIPE
        self.name, self.wrapper = f"{point}/{call}-{time.monotonic_ns()}", wrapper
        # The kernel locks the directory for a lookup or a create.
        os.mkdir(self.name)
        command = [*wrapper, sys.executable, str(script), call, f"{self.name}/file"]
        self.process = Process(command, stdin=pipe, stdout=pipe, text=True)

    def line(self, seconds: float) -> str:
        assert self.process.stdout
        is_ready = select.select([self.process.stdout], [], [], seconds)[0]
        return self.process.stdout.readline().strip() if is_ready else "waiting"

    def expect(self, line: str, seconds: float = 60) -> None:
        found = self.line(seconds)
        assert found == line, (self.name, self.wrapper, found)

    def call(self) -> None:
        print(file=self.process.stdin, flush=True)

    def signal(self, number: int) -> None:
        pid = self.process.pid
        if self.wrapper:
            pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        os.kill(pid, number)


def check_signals() -> None:
    cluster = Cluster(0)
    sh("mkdir mnt; mount --bind mnt mnt; mount --make-shared mnt")
    for name in "db", "blind":
        run(f"volume create {name} --for database")
    mount_at("mnt/db", "--volume db")
    mount_at("mnt/blind", "--volume blind", CONTAINER)
    seen = [("mnt/db", []), ("mnt/db", CONTAINER)]
    places = [*seen, ("mnt/blind", [])]
    survivors = [Caller(call, *place) for place in places for call in FILE_CALLS]
    waiters = [Caller("await-lock", *place) for place in places]
    victims = [Caller(call, *it) for it in seen for call in [*FILE_CALLS, "mapped"]]
    callers = survivors + waiters + victims
    for caller in callers:
        caller.expect("ready")
    with outage(cluster):
        for caller in callers:
            caller.call()
        time.sleep(1)
        for number in signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP, signal.SIGINT:
            for caller in survivors:
                caller.signal(number)
        time.sleep(7)
        for caller in waiters:
            caller.expect("EINTR")
        passed("a timer ends a lock wait in every PID namespace")
        for caller in victims:
            caller.signal(signal.SIGKILL)
        for caller in victims:
            caller.process.wait(60)
        passed("a stuck process can be killed after its timer has fired")
        for caller in survivors:
            caller.expect("waiting", 0)
    for caller in survivors:
        caller.expect("ok")
    passed("handled signals fail no file I/O in any PID namespace")


def check_shutdown() -> None:
    """Stops one mount as its systemd unit does, and one as an fstab mount is stopped."""
    cluster, mounts, callers = Cluster(0), [], []
    for name in "unit", "fstab":
        run(f"volume create {name} --for database")
        mounts.append(mount_at(f"mnt/{name}", f"--volume {name}"))
        callers.append(Caller("fdatasync", f"mnt/{name}", []))
        callers[-1].expect("ready")
    unsaved = os.open("mnt/unit/unsaved", os.O_WRONLY | os.O_CREAT)
    os.write(unsaved, bytes(1 << 20))
    with outage(cluster):
        for caller in callers:
            caller.call()
        mounts[0].terminate()
        helper = spawn(f"systemd-helper stop {Path('mnt/fstab').absolute()}")
        for process in *mounts, helper:
            process.wait(120)
        for caller in callers:
            assert caller.line(60) in ("EIO", "ENOTCONN", "ECONNABORTED")
        assert str(Path("mnt").absolute()) not in Path("/proc/mounts").read_text()
        # On a busy machine, the write-back may come before the outage.
        is_named = "unit/unsaved" in Path("log").read_text()
        assert is_named or mounts[0].returncode == 0
    passed("the mounts end during an outage, and so do the calls that wait")


if __name__ == "__main__":
    main(check_options, check_signals, check_shutdown)

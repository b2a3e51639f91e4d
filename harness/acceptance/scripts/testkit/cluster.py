"""Clusters on loopback, for scripts whose arguments are BINARY TOOLS CASE [SIZES...].

Such a script runs in an empty directory, as the first process of new PID, mount and network
namespaces, so its processes and mounts end with it. It prints a line per check.
"""

import json
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from . import commands
from .checks import Poller
from .commands import Process
from .trees import Tree

BINARY, TOOLS, CASE, *SIZES = sys.argv[1:]
polyfs = commands.Program(BINARY)
spawn = polyfs.spawn
until = Poller(120, 0.2, ignores=(FileNotFoundError, ConnectionError))


def run(words: str, code: int = 0, says: str = "") -> str:
    done = polyfs(words, code, says)
    assert "test-password" not in done.stdout + done.stderr, done
    return done.stdout


def mount_at(point: str | Path, flags: str = "", wrapper: Sequence[str] = ()) -> Process:
    os.makedirs(point, exist_ok=True)
    process = commands.spawn(*wrapper, BINARY, "mount", point, *flags.split())
    until(f"the mount {point}", Path(point).is_mount, pause=0.05)
    return process


class Cluster:
    """The nodes and mounts around the waypoint at 127.0.`net`.1."""

    def __init__(self, net: int, size: int = 1, flags: str = "") -> None:
        self.net, self.flags, self.waypoint = net, flags, f"127.0.{net}.1"
        self.mounts: dict[str, Process] = {}
        self.others = [spawn(f"waypoint --listen {self.waypoint}")]
        self.use()
        self.nodes = [self.start_node(number) for number in range(size)]
        self.wait(lambda it: len(it["nodes"]) == size)
        if size > 1:
            self.wait(lambda it: it["health"] == "ok")

    def use(self) -> None:
        os.environ["POLYFS_WAYPOINT"] = self.waypoint

    def start_node(self, number: int) -> Process:
        data, address = f"c{self.net}/n{number}", f"127.0.{self.net}.{number + 2}"
        return spawn(f"node --data {data} --listen {address} {self.flags}")

    def wait(self, condition: Callable[[Any], object]) -> None:
        def holds() -> object:
            done = polyfs("status --json", None)
            return done.returncode == 0 and condition(json.loads(done.stdout))

        until("the cluster's status", holds, pause=0.5)

    def mount(self, volume: str) -> Tree:
        tree = Tree(f"mnt/{volume}")
        self.mounts[volume] = mount_at(tree.root, f"--volume {volume}")
        return tree

    def create(self, volume: str, flags: str = "") -> Tree:
        run(f"volume create {volume} {flags}")
        return self.mount(volume)

    def unmount(self, volume: str) -> None:
        commands.stop(self.mounts.pop(volume))

    def destroy(self) -> None:
        for volume in list(self.mounts):
            self.unmount(volume)
        commands.kill(*self.nodes, *self.others)
        shutil.rmtree(f"c{self.net}")


def main(*cases: Callable[[], None], **named: Callable[[], None]) -> None:
    """Runs the case CASE. The function `check_copy_only` is the case `copy-only`."""
    named |= {it.__name__.removeprefix("check_").replace("_", "-"): it for it in cases}
    # This drops the user's credentials for mirror targets, among other things.
    for name in os.environ.keys() - {"PATH", "POLYFS_NO_SECRET", "POLYFS_WAYPOINT_STATE"}:
        del os.environ[name]
    os.environ["POLYFS_STATE_DIR"] = "state"
    os.umask(0o022)
    commands.isolate()
    commands.sh("mount -t tmpfs -o mode=755 run /run; touch log server.log")
    Path("passphrase").write_text("open sesame\n")
    with commands.logs_on_failure("server.log log"):
        named[CASE]()

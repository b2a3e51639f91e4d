"""Tests the host names in `polyfs status`: host_names.py CASE BINARY.

Runs in an empty directory, as the first process of new PID, mount and network
namespaces, so its processes end with it. Prints a line per check.
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from testkit.checks import Poller, passed
from testkit.commands import Process, Program, isolate, kill, logs_on_failure, start

BINARY = sys.argv[2]
WAYPOINT = "127.0.0.1:7790"
polyfs = Program(BINARY, 60)
until = Poller(120, 0.5)


def start_node(number: int, name: str) -> Process:
    named = ["unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec "$@"', name]
    words = f"node --data n{number} --listen 127.0.0.1:700{number} --waypoint {WAYPOINT}"
    return start(*named, BINARY, *words.split())


def run(words: str) -> str:
    return polyfs(f"{words} --waypoint {WAYPOINT}", None).stdout


def expect(what: str, names: list[str], condition: Callable[[Any], bool]) -> None:
    def holds() -> bool:
        Path("status").write_text(text := run("status --json"))
        nodes = sorted(json.loads(text)["nodes"], key=lambda it: it["address"])
        return [it["host"] for it in nodes] == names and condition(json.loads(text))

    with logs_on_failure("status", 200):
        until(what, holds)
    text = run("status")
    assert all(name in text for name in names), text
    passed(what)


def main() -> None:
    isolate()
    polyfs.spawn(f"waypoint --listen {WAYPOINT}")
    names = ["alpha", "bravo", "charlie"]
    nodes = [start_node(number, name) for number, name in enumerate(names, 1)]
    expect("status names every host", names, lambda it: it["health"] == "ok")
    kill(*nodes)
    names[1] = "renamed"
    nodes = [start_node(1, names[0]), start_node(2, names[1])]
    expect(
        "a dead node keeps its name after every master has restarted",
        names,
        lambda it: it["health"] == "degraded" and it["nodes"][2]["state"] != "alive",
    )
    assert "node charlie (n3) at 127.0.0.1:7003 is unreachable" in run("doctor")
    nodes[0].kill()
    expect("the names need no quorum", names, lambda it: it["master"] is None)


main()

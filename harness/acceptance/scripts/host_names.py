"""Tests the host names in `polyfs status`: host_names.py CASE BINARY.

Runs in an empty directory, as the first process of new PID, mount and network
namespaces, so its processes end with it. Prints a line per check.
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

BINARY = sys.argv[2]
WAYPOINT = ["--waypoint", "127.0.0.1:7790"]


def start(number: int, name: str) -> subprocess.Popen[bytes]:
    named = ["unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec "$@"', name]
    node = ["node", "--data", f"n{number}", "--listen", f"127.0.0.1:700{number}"]
    with open("log", "a") as log:
        process = subprocess.Popen(
            [*named, BINARY, *node, *WAYPOINT], stdout=subprocess.PIPE, stderr=log
        )
    assert process.stdout and process.stdout.readline(), name
    return process


def run(*words: str) -> str:
    command = [BINARY, *words, *WAYPOINT]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=60, check=False
    )
    return done.stdout


def expect(what: str, names: list[str], condition: Callable[[Any], bool]) -> None:
    deadline = time.monotonic() + 120
    while True:
        status = json.loads(run("status", "--json"))
        nodes = sorted(status["nodes"], key=lambda it: it["address"])
        if [it["host"] for it in nodes] == names and condition(status):
            break
        assert time.monotonic() < deadline, (what, status)
        time.sleep(0.5)
    text = run("status")
    assert all(name in text for name in names), text
    print(f"ok {what}", flush=True)


def main() -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.Popen([BINARY, "waypoint", "--listen", WAYPOINT[1]])
    names = ["alpha", "bravo", "charlie"]
    nodes = [start(number, name) for number, name in enumerate(names, 1)]
    expect("status names every host", names, lambda it: it["health"] == "ok")
    for node in nodes:
        node.kill()
        node.wait()
    names[1] = "renamed"
    nodes = [start(1, names[0]), start(2, names[1])]
    expect(
        "a dead node keeps its name after every master has restarted",
        names,
        lambda it: it["health"] == "degraded" and it["nodes"][2]["state"] != "alive",
    )
    assert "(charlie) is unreachable" in run("doctor")
    nodes[0].kill()
    expect("the names need no quorum", names, lambda it: it["master"] is None)


main()

"""Measures the peak memory of fsck, recover and salvage. Arguments: the binary and two free addresses.

Clones of one tree make up the files: 300,000, or POLYFS_FILES.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from testkit.checks import Poller
from testkit.commands import Program

POLYFS, FIRST, SECOND = sys.argv[1:]
FILES = int(os.environ.get("POLYFS_FILES", "300000"))
TREE, PER_DIRECTORY = 10_000, 500
LIMIT_MB = 150
os.environ["POLYFS_WAYPOINT"] = FIRST
polyfs = Program(POLYFS)
until = Poller(1200, 1)


def measure(words: str) -> str:
    began = time.monotonic()
    with open("output", "w") as output:
        child = subprocess.Popen([POLYFS, *words.split()], stdout=output)
    _, status, usage = os.wait4(child.pid, 0)
    megabytes = usage.ru_maxrss * 1024 // 1_000_000
    assert status == 0 and megabytes < LIMIT_MB, (words, status, megabytes)
    seconds, cpu = time.monotonic() - began, usage.ru_utime + usage.ru_stime
    print(f"{words}: {megabytes} MB, {seconds:.0f} s, {cpu:.0f} CPU s", flush=True)
    return Path("output").read_text()


def fill() -> None:
    for directory in range(TREE // PER_DIRECTORY):
        os.mkdir(f"mnt/{directory}")
        for number in range(PER_DIRECTORY):
            open(f"mnt/{directory}/file-{number}", "x").close()
    polyfs("snapshot create default tree")
    for number in range(1, FILES // TREE):
        polyfs(f"volume clone default@tree copy{number}")


def has_second_copy() -> bool:
    status = polyfs.json("status")
    counts = [node["replicas"] for node in status["nodes"]]
    return len(counts) == 2 and counts[0] == counts[1] and not status["moves"]


os.mkdir("mnt")
servers = [polyfs.start(f"up mnt --data one --listen {FIRST} --metadata deferred", log=None, ready="mounted")]
try:
    fill()
    assert json.loads(measure("fsck --json"))["inodes"] > FILES
    polyfs("fsck", 1, "set TMPDIR", env={**os.environ, "TMPDIR": os.path.abspath("missing")})
    # With two nodes only one votes, so the other alone has lost the quorum.
    servers.append(polyfs.start(f"node --data two --listen {SECOND}", log=None, ready="ready"))
    until("the second node has all replicas", has_second_copy)
finally:
    for server in reversed(servers):
        server.terminate()
        server.wait()
measure("recover --data two --export report")
measure("recover --data two --reports report --yes")
assert json.loads(measure("salvage --data two --to out --json"))["files"] == FILES

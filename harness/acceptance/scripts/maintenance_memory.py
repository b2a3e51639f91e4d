"""Measures the peak memory of fsck, recover and salvage. Arguments: the binary and two free addresses.

Clones of one tree make up the files: 300,000, or POLYFS_FILES.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

POLYFS, FIRST, SECOND = sys.argv[1:]
FILES = int(os.environ.get("POLYFS_FILES", "300000"))
TREE, PER_DIRECTORY = 10_000, 500
LIMIT_MB = 150
os.environ["POLYFS_WAYPOINT"] = FIRST


def run(words: str) -> str:
    return subprocess.check_output([POLYFS, *words.split()], text=True)


def start(words: str, ready: str) -> "subprocess.Popen[str]":
    child = subprocess.Popen(
        [POLYFS, *words.split()], stdout=subprocess.PIPE, text=True
    )
    assert child.stdout and any(ready in line for line in child.stdout), words
    return child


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
    run("snapshot create default tree")
    for number in range(1, FILES // TREE):
        run(f"volume clone default@tree copy{number}")


def check_unusable_directory() -> None:
    done = subprocess.run(
        [POLYFS, "fsck"],
        env={**os.environ, "TMPDIR": os.path.abspath("missing")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1 and "set TMPDIR" in done.stderr, done


def await_second_copy() -> None:
    for _ in range(1200):
        done = subprocess.run(
            [POLYFS, "status", "--json"], capture_output=True, check=False
        )
        status = json.loads(done.stdout)
        counts = [node["replicas"] for node in status["nodes"]]
        if len(counts) == 2 and counts[0] == counts[1] and not status["moves"]:
            return
        time.sleep(1)
    raise SystemExit("the second node did not get all replicas")


os.mkdir("mnt")
servers = [start(f"up mnt --data one --listen {FIRST} --metadata deferred", "mounted")]
try:
    fill()
    assert json.loads(measure("fsck --json"))["inodes"] > FILES
    check_unusable_directory()
    # With two nodes only one votes, so the other alone has lost the quorum.
    servers.append(start(f"node --data two --listen {SECOND}", "ready"))
    await_second_copy()
finally:
    for server in reversed(servers):
        server.terminate()
        server.wait()
measure("recover --data two --export report")
measure("recover --data two --reports report --yes")
assert json.loads(measure("salvage --data two --to out --json"))["files"] == FILES

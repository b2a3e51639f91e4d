"""Tests `polyfs trace`. Arguments: the binary, and the process of the cluster's only node."""

import base64
import fcntl
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from testkit.checks import Poller
from testkit.commands import capture, kill, logs_on_failure
from testkit.processes import paused

POLYFS, NODE = sys.argv[1], int(sys.argv[2])
OUT, ERR = Path("calls.out"), Path("calls.err")
CONTENT = b"confidential"
NOBODY = 65534
until = Poller(60, 0.05)


def wait_for(condition: Callable[[], object]) -> None:
    with logs_on_failure(f"{OUT} {ERR}", 20):
        until("the trace's output", condition)


@contextmanager
def mounted(name: str, *flags: str) -> Iterator[Path]:
    point = Path(name).resolve()
    point.mkdir()
    command = [POLYFS, "mount", str(point), "--wait", "60", *flags]
    with point.with_suffix(".log").open("wb") as log:
        keeper = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
    try:
        assert keeper.stdout and keeper.stdout.readline().startswith(b"mounted")
        yield point
    finally:
        kill(keeper)
        subprocess.run(["umount", "-flci", point], capture_output=True, check=False)


@contextmanager
def trace(path: Path, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a trace, which must end successfully at SIGTERM."""
    with OUT.open("wb") as out, ERR.open("wb") as err:
        process = subprocess.Popen([POLYFS, "trace", path, *flags], stdout=out, stderr=err)
    try:
        wait_for(lambda: "tracing" in ERR.read_text())
        yield process
        process.terminate()
        assert process.wait(60) == 0, ERR.read_text()
    finally:
        kill(process)


def events(**fields: object) -> list[Any]:
    lines = map(json.loads, OUT.read_bytes().split(b"\n")[:-1])
    return [line for line in lines if fields.items() <= line.items()]


def expect(**fields: object) -> Any:
    wait_for(lambda: events(**fields))
    return events(**fields)[0]


def refused_in_container(point: Path) -> None:
    done = capture("unshare", "--pid", "--kill-child", POLYFS, "trace", point, limit=60)
    assert done.returncode == 1 and "not from another container" in done.stderr, done


def refused(path: Path, message: str, user: int = 0) -> None:
    # Another user may be unable to reach the binary by its path.
    with open(POLYFS, "rb") as binary:
        fd = binary.fileno()
        done = capture(
            "polyfs", "trace", path, executable=f"/proc/self/fd/{fd}", pass_fds=[fd], user=user, cwd="/", env={}, limit=60
        )
    assert done.returncode == 1 and message in done.stderr and not done.stdout, done


def fields_and_log(point: Path) -> None:
    with trace(point, "--json"):
        (point / "d").mkdir()
        (point / "d/f").write_bytes(CONTENT)
        os.setxattr(point / "d/f", "user.note", CONTENT)
        (point / "d/f").rename(point / "d/g")
        subprocess.run(["rmdir", point / "d"], capture_output=True, check=False)
    write = expect(operation="write", path="d/f", offset=0, bytes=len(CONTENT), pid=os.getpid())
    assert write["inode"] == str((point / "d/g").stat().st_ino), write
    expect(event="call", operation="rename", path="d/f", to="d/g", result="ok")
    expect(event="call", operation="rmdir", process="rmdir", result="ENOTEMPTY")
    expect(event="summary", calls=len(events(event="call")), dropped=0)
    log = point.with_suffix(".log").read_bytes()
    assert b'rmdir "d" ENOTEMPTY' in log and b"statically" not in log, log
    assert CONTENT not in log + OUT.read_bytes()


def odd_names(point: Path) -> None:
    name = b'a\n\x1b[2J"\xff'
    with trace(point) as process:
        (point / os.fsdecode(name)).mkdir()
        process.send_signal(signal.SIGINT)
        process.wait(60)
    for text in [OUT.read_text(), point.with_suffix(".log").read_text()]:
        assert r'mkdir "a\n\x1b[2J\"\xff" ok' in text and "\x1b" not in text, text
    assert "mkdir" in ERR.read_text() and "0 dropped" in ERR.read_text()
    with trace(point, "--json"):
        (point / os.fsdecode(name)).rmdir()
    expect(operation="rmdir", path_base64=base64.b64encode(name).decode())


def stopped_reader(point: Path) -> None:
    writes = 12_000
    with trace(point, "--json") as process, (point / "busy").open("wb") as file:
        with paused(process.pid):
            for _ in range(writes):
                os.pwrite(file.fileno(), b"x", 0)
        expect(event="dropped")
    dropped = expect(event="summary")["dropped"]
    assert len(events(event="call", operation="write")) + dropped >= writes
    print(f"dropped {dropped}")


def lock_wait(point: Path) -> None:
    with trace(point, "--json", "--slower-than", "500ms"):
        with (point / "locked").open("wb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            waiter = subprocess.Popen(["flock", point / "locked", "true"])
            running = {"event": "running", "operation": "lock", "pid": waiter.pid}
            wait_for(lambda: any(it["wait"]["resource"] == "lock" for it in events(**running)))
        assert waiter.wait(60) == 0
    assert "wait" in expect(event="call", operation="lock", pid=waiter.pid, result="ok")
    assert all(call["duration_us"] >= 500_000 for call in events(event="call"))


def outage(point: Path) -> None:
    with mounted("impatient", "--timeout", "5s") as impatient, paused(NODE):
        stuck = subprocess.Popen(["mkdir", point / "late"])
        with trace(impatient, "--json"):
            failing = subprocess.Popen(["mkdir", impatient / "never"], stderr=subprocess.DEVNULL)
            expect(pid=failing.pid, result="EIO", cause="timed-out")
            assert failing.wait(60) == 1
        log = impatient.with_suffix(".log").read_text()
        assert "EIO: timed out waiting for metadata in region" in log and "TRACE" not in log, log
        with trace(point, "--json"):
            wait = expect(event="running", pid=stuck.pid, process="mkdir")["wait"]
        assert wait["resource"] == "metadata" and wait["region"] and wait["state"], wait
    stuck.wait(60)


def reload_and_unmount(point: Path) -> None:
    with trace(point, "--json") as process:
        subprocess.run([POLYFS, "reload", point], stdout=subprocess.DEVNULL, check=True)
        wait_for(lambda: ERR.read_text().count("tracing") == 2)
        expect(event="gap")
        (point / "reloaded").mkdir()
        expect(operation="mkdir", path="reloaded")
        subprocess.run([POLYFS, "umount", point], stdout=subprocess.DEVNULL, check=True)
        process.wait(60)
    assert "unmounted" in ERR.read_text() and events(event="summary")


def main() -> None:
    refused(Path("/proc"), "not on a PolyFS mount")
    refused(Path("missing").resolve(), "No such file")
    with mounted("short-lived") as point:
        reload_and_unmount(point)
    with mounted("patient", "--timeout", "never", "--log", "trace") as point:
        refused(point, "only root and the user who mounted it", NOBODY)
        refused_in_container(point)
        for check in [fields_and_log, odd_names, stopped_reader, lock_wait, outage]:
            check(point)


main()

"""Tests `polyfs watch`. Arguments: the binary, two mounts, and the first mount's worker."""

import base64
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.checks import Poller
from testkit.commands import capture, kill, logs_on_failure, stop

POLYFS, ONE, TWO = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
OUT, ERR = Path("watch.out"), Path("watch.err")
RESUME = ["--json", "--cursor", "cursor"]
until = Poller(60, 0.02)


def wait_for(condition: Callable[[], bool]) -> None:
    with logs_on_failure(f"{OUT} {ERR}", 100):
        until("the watcher's output", condition)


@contextmanager
def watch(*arguments: str) -> Iterator["subprocess.Popen[bytes]"]:
    """Runs a watcher, and ends it with SIGKILL."""
    with OUT.open("wb") as out, ERR.open("wb") as err:
        process = subprocess.Popen([POLYFS, "watch", *arguments], stdout=out, stderr=err)
    try:
        wait_for(lambda: "watching" in ERR.read_text())
        yield process
    finally:
        kill(process)


def events() -> set[str]:
    found = set()
    for event in map(json.loads, OUT.read_bytes().split(b"\n")[:-1]):
        exact = os.fsdecode(base64.b64decode(event.get("path_base64", "")))
        found.add(f"{event['event']} {exact or event['path']}")
    return found


def expect(*wanted: str) -> None:
    wait_for(lambda: events() >= set(wanted))


def polyfs(code: int, message: str, *arguments: str) -> None:
    done = capture(POLYFS, *arguments, limit=60)
    assert done.returncode == code and message in done.stderr, done


def bad_input() -> None:
    Path("notes").write_text("keep")
    polyfs(1, "not a cursor", "watch", "default", "--cursor", "notes")
    assert Path("notes").read_text() == "keep"
    polyfs(1, "not a regular file", "watch", "default", "--cursor", ".")
    polyfs(1, "No such file", "watch", "default", "--cursor", "missing/cursor")
    polyfs(1, "no volume", "watch", "missing")
    polyfs(2, "needs a command", "watch", "default", "--exec", "")


def resume() -> None:
    (ONE / "old/sub").mkdir(parents=True)
    (ONE / "old/sub/file").touch()
    (ONE / "old/kept").touch()
    with watch("default", *RESUME):
        began = time.monotonic()
        (TWO / "old/kept").write_text("new")
        expect("modified old/kept")
        print(time.monotonic() - began)
    shutil.rmtree(ONE / "old/sub")
    (TWO / "old").rename(TWO / "new")
    (ONE / "new/kept").chmod(0o400)
    polyfs(1, "repeats this event", "watch", "default", *RESUME, "--exec", "false")
    with watch("default", *RESUME) as process:
        expect("removed old/sub/file", "removed old", "created new", "attributes new/kept")
        stop(process)


def odd_names() -> None:
    names = ["$(touch ran)", "a\nb", "a\\nb", "\x1b[2J", "'; touch ran; '", os.fsdecode(b"\xff")]
    with watch("default", "--exec", 'printf "%s\\0" "$1" >>names'):
        Path("names").touch()
        for name in names:
            (TWO / name).mkdir()
        wanted = b"".join(os.fsencode(name) + b"\0" for name in names)
        wait_for(lambda: Path("names").read_bytes() == wanted)
        assert OUT.read_text().split("\n")[1:4] == [r"created a\nb", r"created a\\nb", r"created \x1b[2J"]
    assert not Path("ran").exists()
    with watch("default", *RESUME):
        expect(*(f"created {name}" for name in names))
        assert "created new" not in events()


def gaps() -> None:
    polyfs(0, "", "volume", "create", "v")
    polyfs(0, "", "snapshot", "create", "v", "s")
    with watch("v", "--json", "--cursor", "v.cursor") as process:
        polyfs(0, "", "snapshot", "restore", "v", "s")
        expect("gap .")
        polyfs(0, "", "volume", "remove", "v")
        assert process.wait(60) == 1 and "was removed" in ERR.read_text()
    polyfs(0, "", "volume", "create", "v")
    with watch("v", "--json", "--cursor", "v.cursor"):
        expect("gap .")


def dead_writer() -> None:
    """A synced overwrite commits no metadata for up to a second."""
    descriptor = os.open(ONE / "db", os.O_RDWR | os.O_CREAT)
    os.write(descriptor, bytes(1 << 16))
    os.fsync(descriptor)
    with watch("default", "--json"):
        os.pwrite(descriptor, b"x" * 4096, 0)
        os.fdatasync(descriptor)
        os.kill(int(sys.argv[4]), signal.SIGKILL)
        expect("modified db")


for test in bad_input, resume, odd_names, gaps, dead_writer:
    test()

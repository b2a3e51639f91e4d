"""Runs commands, scripts and servers. Further options are those of `subprocess.Popen`."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any

from .checks import Timeout

Word = str | int | Path
Done = subprocess.CompletedProcess[str]
Process = subprocess.Popen[str]


def capture(*command: Word, limit: float | None = None, text: str | None = None, **options: Any) -> Done:
    """Runs a command with `text` as its input, and accepts any exit code.

    A timeout or an interruption kills it, or its whole process group with `start_new_session`.
    """
    words, stdin = list(map(str, command)), DEVNULL if text is None else PIPE
    child = Process(words, stdin=stdin, stdout=PIPE, stderr=PIPE, text=True, **options)
    try:
        stdout, stderr = child.communicate(text, limit)
    except subprocess.TimeoutExpired:
        raise Timeout(f"{' '.join(words):.300} did not finish within {limit:.0f} s") from None
    finally:
        if child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                (os.killpg if options.get("start_new_session") else os.kill)(child.pid, signal.SIGKILL)
            # A process may be stuck in a call on a mount.
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(5)
    return Done(words, child.returncode, stdout, stderr)


def run(*command: Word, **options: Any) -> str:
    """Returns the output of a command that must succeed."""
    done = capture(*command, **options)
    assert done.returncode == 0, done
    return done.stdout


def output(done: Done) -> str:
    assert done.returncode == 0, done
    return done.stdout.strip()


def sh(script: str) -> str:
    """Returns the output of a script that must succeed. That goes through a file, which a daemon may keep open."""
    with open(os.memfd_create("output"), errors="replace") as file:
        code = subprocess.call(["bash", "-euc", script], stdout=file)
        file.seek(0)
        text = file.read()
    assert code == 0, f"exit code {code}: {script}\n{text[-2000:]}"
    return text


def spawn(*command: Word, log: str | Path = "log", **options: Any) -> Process:
    """Starts a command that appends all its output to `log`."""
    with open(log, "a") as file:
        return Process(list(map(str, command)), stdout=file, stderr=file, text=True, **options)


def start(*command: Word, log: str | Path | None = "log", ready: str = "", **options: Any) -> Process:
    """Starts a server, and waits for a line with `ready` on its output. Its errors go to `log`, or else to ours."""
    with open(log, "a") if log else contextlib.nullcontext() as file:
        server = Process(list(map(str, command)), stdout=PIPE, stderr=file, text=True, **options)
    is_ready = server.stdout and any(ready in line for line in server.stdout)
    assert is_ready, f"{command} did not start\n{Path(log).read_text()[-2000:] if log else ''}"
    return server


def stop(process: subprocess.Popen[Any], limit: float = 60) -> None:
    process.terminate()
    assert process.wait(limit) == 0, process


def kill(*processes: subprocess.Popen[Any]) -> None:
    """Ends them one after the other."""
    for process in processes:
        process.kill()
        process.wait()


@dataclass(frozen=True)
class Program:
    """Runs a binary with a line of words. `limit` is in seconds."""

    binary: str | Path
    limit: float | None = None

    def __call__(self, words: str, code: int | None = 0, says: str = "", **options: Any) -> Done:
        """It must exit with `code`, unless that is `None`, and print `says` among its errors."""
        done = capture(self.binary, *words.split(), limit=self.limit, **options)
        assert code in (None, done.returncode) and says in done.stderr, done
        return done

    def json(self, words: str, code: int | None = None, **options: Any) -> Any:
        return json.loads(self(f"{words} --json", code, **options).stdout)

    def spawn(self, words: str) -> Process:
        return spawn(self.binary, *words.split())

    def start(self, words: str, **options: Any) -> Process:
        return start(self.binary, *words.split(), **options)


def is_healthy(status: Any, nodes: int) -> bool:
    """`status` is the result of `polyfs status --json`, or empty."""
    return bool(status.get("health") == "ok" and len(status["nodes"]) == nodes)


def isolate() -> None:
    """Prepares the new PID, mount and network namespaces, of which the script must be the first process."""
    assert os.getpid() == 1, "run this under `unshare --net --pid --mount-proc --fork`"
    os.environ.pop("POLYFS_WAYPOINT", None)
    # This namespace's copies of other tests' mounts would keep those busy.
    sh("umount -alci -t fuse.polyfs,fuse,fuseblk.polyfs,fuseblk || true; ip link set lo up")


@contextlib.contextmanager
def logs_on_failure(files: str, lines: int = 12) -> Iterator[None]:
    """`files` are patterns of the shell."""
    try:
        yield
    except BaseException:
        # The runner shows only the last lines. On the traceback's stream, the logs come before it.
        print(capture("bash", "-c", f"tail -n {lines} {files}", errors="replace").stdout, file=sys.stderr)
        raise

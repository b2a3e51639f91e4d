"""Runs commands and waits for conditions, with time limits."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

Word = str | int | Path


class Failure(Exception):
    """A step could not be carried out."""


class Timeout(Failure):
    """A step exceeded its time limit."""


def run(*command: Word, timeout: float = 300, cwd: Word = "/", accept: tuple[int, ...] = (0,)) -> str:
    """Returns a command's output. A timeout or an interruption kills its whole process group."""
    words = [str(word) for word in command]
    try:
        child = subprocess.Popen(
            words,
            cwd=str(cwd),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
            text=True,
            errors="replace",
        )
    except OSError as error:
        raise Failure(f"cannot run {words[0]}: {error.strerror}") from error
    try:
        output, errors = child.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        raise Timeout(f"{words[0]} did not finish within {timeout:.0f} s") from None
    finally:
        if child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            # A process may be stuck in a call on a mount.
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(5)
    if child.returncode not in accept:
        last_lines = (errors.strip() or output.strip()).splitlines()[-3:]
        raise Failure(f"{words[0]} exited with {child.returncode}: {' | '.join(last_lines)[:400]}")
    return output


def wait_until(what: str, condition: Callable[[], object], seconds: float = 120, pause: float = 0.5) -> None:
    """Polls until `condition` is true. A failure counts as false."""
    deadline, cause = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (Failure, OSError) as error:
            cause = f": {error}"
        time.sleep(pause)
    raise Timeout(f"waited {seconds:.0f} s for {what}{cause}")


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)

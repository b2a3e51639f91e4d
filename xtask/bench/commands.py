"""Runs commands and waits for conditions, so that a problem becomes a short `Failure`."""

import sys

from testkit.checks import Failure, Poller, Timeout
from testkit.commands import Word, capture

__all__ = ["Failure", "Timeout", "Word", "progress", "run", "wait_until"]

wait_until = Poller(120, 0.5, ignores=(Failure, OSError))


def run(*command: Word, timeout: float = 300, cwd: Word = "/", accept: tuple[int, ...] = (0,)) -> str:
    """Returns a command's output. A timeout or an interruption kills its whole process group."""
    try:
        done = capture(*command, limit=timeout, cwd=str(cwd), start_new_session=True, errors="replace")
    except OSError as error:
        raise Failure(f"cannot run {command[0]}: {error.strerror}") from error
    if done.returncode not in accept:
        last_lines = (done.stderr.strip() or done.stdout.strip()).splitlines()[-3:]
        raise Failure(f"{command[0]} exited with {done.returncode}: {' | '.join(last_lines)[:400]}")
    return done.stdout


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)

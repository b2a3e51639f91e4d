"""Limits the time of work on a filesystem, even if it is blocked in a call on a mount."""

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType

from .commands import Failure, Timeout

# The cleanup of interrupted work can block too.
REPEAT_SECONDS = 10


class Expired(BaseException):
    """Is no `Failure`, so that retry loops do not catch it."""


@contextlib.contextmanager
def time_limit(what: str, seconds: float, abort: Callable[[], None]) -> Iterator[None]:
    """Raises `Timeout` in the main thread after `seconds`. Limits do not nest.

    Any other error, such as from unexpected output of a program, becomes a `Failure`, so that it costs only this work.
    No signal ends a call that a FUSE client has accepted, so `abort` must kill the clients.
    """
    finished, expired, main = threading.Event(), threading.Event(), threading.get_ident()

    def interrupt(_: int, frame: FrameType | None) -> None:
        # The abort may have ended the work, and an exception on the way out of the block would escape it.
        is_leaving = frame is not None and frame.f_code.co_filename in (__file__, contextlib.__file__)
        if not finished.is_set() and not is_leaving:
            raise Expired

    def watch() -> None:
        while not finished.wait(REPEAT_SECONDS if expired.is_set() else seconds):
            expired.set()
            abort()
            signal.pthread_kill(main, signal.SIGALRM)

    signal.signal(signal.SIGALRM, interrupt)
    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        try:
            yield
        finally:
            finished.set()
    except (Expired, Failure):
        if not expired.is_set():
            raise
    except Exception as error:
        if not expired.is_set():
            raise Failure(f"{type(error).__name__}: {error}") from error
    finally:
        watcher.join()
    if expired.is_set():
        raise Timeout(f"{what} did not finish within {seconds:.0f} s")

"""Waits for conditions, expects errors, and prints the lines that the runner counts."""

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TypeVar

STARTED = time.monotonic()
T = TypeVar("T")


class Failure(AssertionError):
    """A step could not be carried out."""


class Timeout(Failure):
    """A step exceeded its time limit."""


def passed(check: str) -> None:
    print(f"ok {time.monotonic() - STARTED:.0f}s {check}", flush=True)


@contextlib.contextmanager
def timed(what: str, limit: float = float("inf")) -> Iterator[None]:
    started = time.monotonic()
    yield
    took = time.monotonic() - started
    print(f"figure {what} {took:.1f} s", flush=True)
    assert took <= limit, f"{what} took {took:.1f} s, more than {limit} s"


@dataclass(frozen=True)
class Poller:
    """A script's way to wait. `limit` and `pause` are in seconds, and a call can replace them."""

    limit: float
    pause: float
    # These errors of a condition count as false.
    ignores: tuple[type[Exception], ...] = ()
    # Whether each wait counts as a passed check.
    reports: bool = False

    def __call__(
        self, what: str, condition: Callable[[], T | None], *, limit: float | None = None, pause: float | None = None
    ) -> T:
        """Returns the first true result of `condition`, or raises `Timeout`."""
        limit = self.limit if limit is None else limit
        deadline, cause = time.monotonic() + limit, ""
        while True:
            try:
                if result := condition():
                    break
            except self.ignores as error:
                cause = f": {error}"
            if time.monotonic() >= deadline:
                raise Timeout(f"timed out after {limit:.0f} s: {what}{cause}")
            time.sleep(self.pause if pause is None else pause)
        if self.reports:
            passed(what)
        return result


def errno_of(call: Callable[..., object], *arguments: object) -> int | None:
    try:
        call(*arguments)
    except OSError as error:
        return error.errno
    return None


def fails(code: int, call: Callable[..., object], *arguments: object) -> None:
    found = errno_of(call, *arguments)
    assert found == code, f"errno {found} instead of {code}: {call}{arguments!r:.200}"

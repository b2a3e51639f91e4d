"""Measures the time from an unlock on one mount until a blocked waiter on another has the lock."""

import fcntl
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .commands import Timeout
from .filesystems.polyfs import PolyFs
from .proxy import Proxy

SAMPLES = 9
ROUND_TRIP_MS = 50


def wake_ms(holder_path: Path, waiter_path: Path, hold_seconds: float, threads: ThreadPoolExecutor) -> float:
    """One process can hold and wait, because each mount has its own lock owners."""
    holder, waiter = holder_path.open("a"), waiter_path.open("a")

    def wait() -> float:
        fcntl.lockf(waiter, fcntl.LOCK_EX)
        return time.monotonic()

    fcntl.lockf(holder, fcntl.LOCK_EX)
    woken = threads.submit(wait)
    time.sleep(hold_seconds)
    unlocked = time.monotonic()
    fcntl.lockf(holder, fcntl.LOCK_UN)
    try:
        elapsed = woken.result(60) - unlocked
    except TimeoutError:
        raise Timeout("the waiter did not get the lock within 60 s") from None
    holder.close()
    waiter.close()
    return elapsed * 1000


def measure(cluster: PolyFs) -> dict[str, float]:
    """The round trips are the whole time divided by a long round trip, so a waiter that polls shows many."""
    cluster.start_servers()
    proxy = Proxy(cluster.addresses())
    cluster.enter["mount"] = proxy.enter
    one, other = cluster.point / "one", cluster.point / "other"
    cluster.mount(one)
    cluster.mount(other)
    # The holding times vary, so that the unlock meets every phase of a poll.
    holds, threads, medians = random.Random(1), ThreadPoolExecutor(1), []
    for milliseconds in (0, ROUND_TRIP_MS):
        proxy.set_round_trip(milliseconds)
        times = [wake_ms(one / "lock", other / "lock", holds.uniform(0.5, 1.5), threads) for _ in range(SAMPLES)]
        medians.append(statistics.median(times))
    proxy.stop()
    return {"lock_wake_ms": round(medians[0], 1), "lock_wake_round_trips": round(medians[1] / ROUND_TRIP_MS, 1)}

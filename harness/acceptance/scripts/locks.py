#!/usr/bin/env python3
"""Locks and signals on a healthy cluster. Usage: locks.py MOUNT_A MOUNT_B"""

import ctypes
import errno
import fcntl
import os
import shutil
import signal
import struct
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, LOCK_UN

# Python repeats calls that fail with EINTR; the C library shows the error.
LIBC = ctypes.CDLL(None, use_errno=True)
FLOCK = struct.Struct("hhqqi4x")
WRITE_LOCK = FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)


def open_file(path: str) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT)


def close(*descriptors: int) -> None:
    for fd in descriptors:
        os.close(fd)


def try_flock(fd: int) -> bool:
    try:
        fcntl.flock(fd, LOCK_EX | LOCK_NB)
    except BlockingIOError:
        return False
    return True


def try_ofd(fd: int) -> bool:
    try:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, WRITE_LOCK)
    except BlockingIOError:
        return False
    return True


def conflict(fd: int) -> tuple[int, int, int]:
    kind, _, start, length, _ = FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_OFD_GETLK, WRITE_LOCK))
    return kind, start, length


def kinds_are_independent(a: str, b: str) -> None:
    one, two = open_file(a), open_file(b)
    assert try_flock(one)
    assert conflict(two)[0] == fcntl.F_UNLCK
    assert try_ofd(two)
    assert conflict(one) == (fcntl.F_WRLCK, 0, 0)
    assert not try_flock(two) and not try_ofd(one)
    fcntl.flock(one, LOCK_UN)
    assert try_flock(two)
    fcntl.flock(two, LOCK_UN)
    assert not try_ofd(one), "LOCK_UN freed an OFD lock"
    assert try_flock(two)
    fcntl.fcntl(two, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0))
    assert not try_flock(one), "F_UNLCK freed a flock"
    assert try_ofd(two)
    close(two)
    fcntl.flock(one, LOCK_EX)
    fcntl.lockf(one, LOCK_EX)
    close(one)


def lock_and_close(fd: int) -> None:
    fcntl.flock(fd, LOCK_EX)
    close(fd)


def upgraders_take_turns(a: str, b: str) -> None:
    both = [open_file(a), open_file(b)]
    for fd in both:
        fcntl.flock(fd, LOCK_SH)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lock_and_close, both))


def a_signal_leaves_other_threads_waiting(a: str, b: str) -> None:
    holder = open_file(b)
    assert try_flock(holder)
    with ThreadPoolExecutor(3) as pool:
        waiters = pool.map(lock_and_close, [open_file(a) for _ in range(3)])
        signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
        threading.Timer(1, close, [holder]).start()
        lock_and_close(open_file(a))
        list(waiters)


def an_interrupted_wait_takes_no_lock(a: str, b: str) -> None:
    waiter, holder = open_file(a), open_file(b)
    assert try_flock(holder)
    for step in range(1, 30):  # the earliest signals race with the request
        signal.setitimer(signal.ITIMER_REAL, step * step * 1e-5, 0.05)
        assert LIBC.flock(waiter, LOCK_EX) == -1 and ctypes.get_errno() == errno.EINTR
    fcntl.flock(holder, LOCK_UN)
    time.sleep(0.6)
    assert try_flock(holder)
    close(waiter, holder)


def a_duplicate_keeps_the_lock(a: str, b: str) -> None:
    for try_lock in (try_flock, try_ofd):
        one, two = open_file(a), open_file(b)
        assert try_lock(one)
        close(os.dup(one))
        assert not try_lock(two)
        close(one, two)


def close_frees_the_lock(a: str, b: str) -> None:
    rounds = 1000 if a == b else 60  # the race is far narrower on one mount
    for try_lock, unlock in (
        (try_flock, lambda fd: fcntl.flock(fd, LOCK_UN)),
        (try_ofd, lambda fd: fcntl.fcntl(fd, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_UNLCK, 0, 0, 0, 0))),
    ):
        refused = refusals_after_close(a, b, rounds, try_lock, unlock)
        print(f"{try_lock.__name__}: {refused} of {rounds} refused")
        # Another mount cannot know that a release is on its way; it only allows some time for one.
        assert refused <= (0 if a == b else rounds // 10)


def refusals_after_close(
    a: str, b: str, rounds: int, try_lock: Callable[[int], bool], unlock: Callable[[int], object]
) -> int:
    successor, refused = open_file(b), 0
    for _ in range(rounds):
        holder = open_file(a)
        assert try_lock(holder)
        close(holder)
        while not try_lock(successor):
            refused += 1
        unlock(successor)
    close(successor)
    return refused


def frequent_signals_fail_no_call(a: str, b: str) -> None:
    def check(result: int) -> int:
        assert result >= 0, os.strerror(ctypes.get_errno())
        return result

    signal.setitimer(signal.ITIMER_REAL, 0.002, 0.002)
    for path in [os.fsencode(a), os.fsencode(b)] * 10:
        fd = check(LIBC.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644))
        check(LIBC.flock(fd, LOCK_EX))
        check(LIBC.write(fd, b"x", 1))
        check(LIBC.fsync(fd))
        check(LIBC.flock(fd, LOCK_UN))
        check(LIBC.close(fd))
        check(LIBC.mkdir(path + b".d", 0o755))
        check(LIBC.rmdir(path + b".d"))
    assert os.stat(a).st_size == 20


def main() -> None:
    here = tempfile.mkdtemp(prefix="locks.", dir=sys.argv[1])
    there = os.path.join(sys.argv[2], os.path.basename(here))
    signal.signal(signal.SIGALRM, lambda *_: None)
    for test in (
        kinds_are_independent,
        upgraders_take_turns,
        a_signal_leaves_other_threads_waiting,
        an_interrupted_wait_takes_no_lock,
        a_duplicate_keeps_the_lock,
        close_frees_the_lock,
        frequent_signals_fail_no_call,
    ):
        for other, mounts in ((here, "one mount"), (there, "two mounts")):
            name = f"{test.__name__}, {mounts}"
            test(f"{here}/{name}", f"{other}/{name}")
            signal.setitimer(signal.ITIMER_REAL, 0)
            print("ok", name, flush=True)
    shutil.rmtree(here)
    print("all done")


if __name__ == "__main__":
    main()

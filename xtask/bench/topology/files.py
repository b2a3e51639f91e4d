"""File operations that several rows use."""

import contextlib
import os
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path

KIB, MIB = 1 << 10, 1 << 20
DATA = random.Random(1).randbytes(MIB)
PAGE = DATA[: 4 * KIB]


@contextlib.contextmanager
def opened(path: Path, flags: int = os.O_RDWR) -> Iterator[int]:
    file = os.open(path, flags, 0o644)
    try:
        yield file
    finally:
        os.close(file)


def fill(path: Path, mebibytes: int) -> None:
    with opened(path, os.O_CREAT | os.O_WRONLY) as file:
        for _ in range(mebibytes):
            os.write(file, DATA)
        os.fsync(file)


def commit(file: int, offsets: list[int], data: bytes = PAGE) -> None:
    for offset in offsets:
        os.pwrite(file, data, offset)
    os.fdatasync(file)


def milliseconds(operation: Callable[[], object]) -> float:
    began = time.monotonic()
    operation()
    return (time.monotonic() - began) * 1000

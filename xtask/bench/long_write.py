"""Measures the memory of a new cluster, and its peak while one large file is written and read."""

import os
import random
import time

from .commands import Failure
from .filesystems.polyfs import PolyFs
from .usage import megabytes

MIB = 1 << 20


def measure(cluster: PolyFs, mebibytes: int) -> dict[str, float]:
    cluster.start()
    figures = {"new_server_mb": round(max(map(megabytes, cluster.pids()["server"])), 0)}
    path, block, began = cluster.point / "large", random.Random(1).randbytes(MIB), time.monotonic()
    with path.open("wb") as file:
        for _ in range(mebibytes):
            file.write(block)
        file.flush()
        os.fsync(file)
    figures["long_write_mb_s"] = round(mebibytes * MIB / 1e6 / (time.monotonic() - began))
    cluster.remount()
    with path.open("rb") as reader:
        if not all(reader.read(MIB) == block for _ in range(mebibytes)):
            raise Failure(f"{path} differs from what was written")
    return figures | {f"long_write_{role}_mb": peak for role, peak in cluster.note_memory().items()}

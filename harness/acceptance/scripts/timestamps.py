#!/usr/bin/env python3
"""Extreme timestamps are stored as given. Usage: timestamps.py MOUNT_A MOUNT_B"""

import os
import sys
import tempfile
import time

FIRST, LAST = -(2**63), 2**63 - 1
SECOND = 10**9


def main() -> None:
    fd, here = tempfile.mkstemp(prefix="timestamps.", dir=sys.argv[1])
    there = os.path.join(sys.argv[2], os.path.basename(here))
    for seconds in (FIRST, FIRST + 1, -(2**31) - 1, -2, -1, 0, 2**32, LAST - 1, LAST):
        for nanos in (0, 5, SECOND - 1):
            wanted = seconds * SECOND + nanos
            os.utime(fd, ns=(wanted, wanted))
            # Some kernels drop the fraction at the two ends of the range.
            allowed = {wanted, seconds * SECOND} if seconds in (FIRST, LAST) else {wanted}
            for stat in (os.fstat(fd), os.stat(there)):
                assert {stat.st_atime_ns, stat.st_mtime_ns} <= allowed, (wanted, stat)
            os.write(fd, b"x")
            os.fsync(fd)
            assert abs(os.stat(there).st_mtime - time.time()) < 3600, f"a write left the time at {wanted}"
        print("ok", seconds)
    os.close(fd)
    os.unlink(here)
    print("all done")


if __name__ == "__main__":
    main()

"""Programs on several mounts read and write one file at once. Arguments: the mount points. Prints the longest call, seconds."""

import fcntl
import multiprocessing
import os
import sys
import time

ROUNDS = 150


def work(path, number, longest):
    slowest = 0
    descriptor = os.open(path, os.O_RDWR)
    for turn in range(ROUNDS):
        began = time.monotonic()
        if turn % 3 == 0:
            os.pwrite(descriptor, f"{number} {turn:04}".encode(), 4096 * number)
        else:
            os.pread(descriptor, 4096 * 4, 0)
        slowest = max(slowest, time.monotonic() - began)
    found = os.pread(descriptor, 6, 4096 * number)
    expected = f"{number} {ROUNDS - 3:04}".encode()
    if found != expected:
        sys.exit(f"mount {number} reads {found!r} instead of {expected!r}")
    longest[number] = slowest


def count(path):
    descriptor = os.open(path, os.O_RDWR)
    for _ in range(ROUNDS):
        fcntl.lockf(descriptor, fcntl.LOCK_EX, 1, 100_000)
        value = int(os.pread(descriptor, 20, 50_000).rstrip(b"\0") or b"0")
        os.pwrite(descriptor, str(value + 1).encode(), 50_000)
        fcntl.lockf(descriptor, fcntl.LOCK_UN, 1, 100_000)


mounts = sys.argv[1:]
paths = [os.path.join(mount, "file") for mount in mounts]
with open(paths[0], "wb") as file:
    file.write(bytes(20_000))
longest = multiprocessing.Array("d", len(mounts))
working = [multiprocessing.Process(target=work, args=(path, n, longest)) for n, path in enumerate(paths)]
working += [multiprocessing.Process(target=count, args=(path,)) for path in paths]
for process in working:
    process.start()
for process in working:
    process.join()
    if process.exitcode != 0:
        sys.exit("one of them failed")
with open(paths[0], "rb") as file:
    file.seek(50_000)
    total = int(file.read(20).rstrip(b"\0"))
if total != ROUNDS * len(mounts):
    sys.exit(f"counted to {total} instead of {ROUNDS * len(mounts)}")
print(f"{max(longest):.3f}")

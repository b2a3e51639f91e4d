"""Makes one call under a stream of handled signals: signalled_call.py CALL FILE.

Prints "ready", waits for a line, makes the call, and prints its errno's name or "ok".
Python repeats calls that fail with EINTR, so they are made through the C library.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import signal
import struct
import sys

LIBC = ctypes.CDLL(None, use_errno=True)
CALL, PATH = sys.argv[1], sys.argv[2].encode()
HANDLED = signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2
LOCK = struct.pack("hhqqi", fcntl.F_WRLCK, 0, 0, 0, 0)
START = ctypes.c_long(0)

for number in HANDLED:
    signal.signal(number, lambda *_: None)
fd = os.open(PATH, os.O_RDWR | os.O_CREAT)
synced = os.open(PATH, os.O_RDWR | os.O_DSYNC)
os.write(fd, bytes(4096))
os.fsync(fd)
if CALL == "mapped":
    mapping = mmap.mmap(fd, 4096)
    mapping[0] = 1
CALLS = {
    "fdatasync": lambda: min(LIBC.write(fd, b"+", 1), LIBC.fdatasync(fd)),
    "write": lambda: LIBC.write(synced, b"+", 1),
    "read": lambda: LIBC.pread(fd, ctypes.create_string_buffer(1), 1, START),
    "create": lambda: LIBC.open(PATH + b".new", os.O_CREAT, 0o644),
    "truncate": lambda: LIBC.ftruncate(fd, START),
    "try-lock": lambda: LIBC.fcntl(fd, fcntl.F_SETLK, LOCK),
    "await-lock": lambda: LIBC.fcntl(fd, fcntl.F_SETLKW, LOCK),
    "mapped": lambda: LIBC.access(PATH + b".missing", os.F_OK),
}
print("ready", flush=True)
input()
signal.setitimer(signal.ITIMER_REAL, 0.5, 0.5)
result = CALLS[CALL]()
signal.setitimer(signal.ITIMER_REAL, 0)
print(errno.errorcode[ctypes.get_errno()] if result < 0 else "ok", flush=True)
sys.stdin.read()

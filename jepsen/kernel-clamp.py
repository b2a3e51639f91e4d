"""Whether this kernel shows its own old size during a truncate, on a FUSE server of one file. Run as root.

The kernel knows 100 bytes, the server says 500, a truncate to 300 is under way: stat(2) may say 500 or 300, never 100.
Layouts are those of <linux/fuse.h>, version 7.36.
"""

import ctypes
import errno
import os
import struct
import tempfile
import threading

LOOKUP, FORGET, GETATTR, SETATTR, OPEN, INIT, INTERRUPT, BATCH_FORGET = 1, 2, 3, 4, 14, 26, 36, 42
FILE, MNT_FORCE_DETACH = 2, 3
device = os.open("/dev/fuse", os.O_RDWR)
truncating = threading.Event()
size = 100


def attr(node):
    mode = 0o100644 if node == FILE else 0o40755
    return struct.pack("6Q10I", node, size, 0, 0, 0, 0, 0, 0, 0, mode, 1, 0, 0, 0, 4096, 0)


def serve():
    while True:
        try:
            _, opcode, unique, node = struct.unpack_from("IIQQ", os.read(device, 1 << 21))
        except OSError:
            return
        if opcode == SETATTR:
            truncating.set()
        if opcode in (SETATTR, FORGET, BATCH_FORGET, INTERRUPT):
            continue
        body = {
            INIT: struct.pack("4I2H2I2HI", 7, 36, 0, 0, 0, 0, 65536, 1, 0, 0, 0) + bytes(28),
            LOOKUP: struct.pack("4Q2I", FILE, 0, 100, 0, 0, 0) + attr(FILE),
            GETATTR: bytes(16) + attr(node),
            OPEN: struct.pack("Q2I", 1, 0, 0),
        }.get(opcode, b"")
        os.write(device, struct.pack("IiQ", 16 + len(body), 0 if body else -errno.ENOSYS, unique) + body)


def truncate(file):
    try:
        os.ftruncate(file, 300)
    except OSError:
        pass  # It is never answered: the unmount ends it.


libc, point = ctypes.CDLL(None), tempfile.mkdtemp()
options = f"fd={device},rootmode=40000,user_id=0,group_id=0"
if libc.mount(b"clamp", point.encode(), b"fuse", 0, options.encode()) != 0:
    raise SystemExit("cannot mount: run it as root")
try:
    threading.Thread(target=serve, daemon=True).start()
    opened = os.open(f"{point}/file", os.O_RDWR)
    size = 500
    threading.Thread(target=truncate, args=[opened], daemon=True).start()
    truncating.wait()
    print(f"the server says {size}, stat(2) says {os.fstat(opened).st_size}")
finally:
    libc.umount2(point.encode(), MNT_FORCE_DETACH)
    os.rmdir(point)

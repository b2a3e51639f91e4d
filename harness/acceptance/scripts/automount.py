"""Tests the mount helper under an automounter, such as systemd's.

    automount.py groups BINARY REPOSITORY   as the first process of new namespaces
    automount.py autofs BINARY WAYPOINT     on a kernel that has autofs

While its request is pending, the kernel lets only the automounter's process group into
the mount point.
"""

import contextlib
import ctypes
import fcntl
import os
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

CASE, BINARY, WAYPOINT = sys.argv[1:]
AUTOFS_IOC_READY, AUTOFS_IOC_FAIL = 0x9360, 0x9361
POINT = str(Path.cwd() / "point")


def helper(waypoint: str) -> list[str]:
    return [str(Path.cwd() / "mount.polyfs"), waypoint, POINT, "-o", "rw,_netdev"]


def processes(program: str) -> list[int]:
    """The mount's processes with this name."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            words = (process / "cmdline").read_text().split("\0")
            if POINT in words and os.path.basename(words[0]) == program:
                found.append(int(process.name))
    return found


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.2)


def groups() -> None:
    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    mounting = subprocess.Popen(helper("127.0.0.1"))
    until("the worker starts", lambda: processes("polyfs-worker"))
    [worker] = processes("polyfs-worker")
    assert os.getpgid(worker) == os.getpgrp()
    print("ok the worker waits for the cluster in the caller's group")
    subprocess.Popen([BINARY, "waypoint", "--listen", "127.0.0.1"])
    node = "node --data node --listen 127.0.0.1 --waypoint 127.0.0.1"
    subprocess.Popen([BINARY, *node.split()])
    assert mounting.wait(120) == 0
    [keeper] = processes(os.path.basename(os.path.realpath(BINARY)))
    assert os.getpgid(worker) == os.getpgid(keeper) == keeper
    print("ok once mounted, it is in the keeper's own group")
    subprocess.check_call([BINARY, "umount", POINT])


def autofs() -> None:
    requests, pipe = os.pipe()
    options = f"fd={pipe},pgrp={os.getpgrp()},minproto=5,maxproto=5,direct".encode()
    assert not ctypes.CDLL(None).mount(b"test", POINT.encode(), b"autofs", 0, options)
    control = os.open(POINT, os.O_RDONLY)
    for words in ["touch", f"{POINT}/automounted"], ["rm", f"{POINT}/automounted"]:
        user = subprocess.Popen(words, start_new_session=True)
        (token,) = struct.unpack_from("i", os.read(requests, 4096), 8)
        code = subprocess.call(helper(WAYPOINT), timeout=180)
        fcntl.ioctl(control, AUTOFS_IOC_FAIL if code else AUTOFS_IOC_READY, token)
        assert (code, user.wait(60)) == (0, 0)
        subprocess.check_call([BINARY, "sync", POINT])
        subprocess.check_call(["umount", "-ic", POINT])
        until("the mount's processes end", lambda: not processes("polyfs-worker"))
        print(f"ok {words[0]} triggers a mount, which ends when it is unmounted")
    os.close(control)
    subprocess.check_call(["umount", "-ic", POINT])


if __name__ == "__main__":
    if os.getpgrp() != os.getpid():
        os.setpgid(0, 0)
    os.mkdir(POINT)
    os.symlink(BINARY, "mount.polyfs")
    {"groups": groups, "autofs": autofs}[CASE]()

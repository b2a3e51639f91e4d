"""Tests the mount helper under an automounter, such as systemd's.

    automount.py groups BINARY REPOSITORY   as the first process of new namespaces
    automount.py autofs BINARY WAYPOINT     on a kernel that has autofs

While its request is pending, the kernel lets only the automounter's process group into
the mount point.
"""

import ctypes
import fcntl
import os
import struct
import subprocess
import sys
from pathlib import Path

from testkit.checks import Poller, passed
from testkit.processes import command_lines

CASE, BINARY, WAYPOINT = sys.argv[1:]
AUTOFS_IOC_READY, AUTOFS_IOC_FAIL = 0x9360, 0x9361
POINT = str(Path.cwd() / "point")
until = Poller(120, 0.2)


def helper(waypoint: str) -> list[str]:
    return [str(Path.cwd() / "mount.polyfs"), waypoint, POINT, "-o", "rw,_netdev"]


def processes(program: str) -> list[int]:
    """The mount's processes with this name."""
    return [pid for pid, words in command_lines() if POINT in words and os.path.basename(words[0]) == program]


def groups() -> None:
    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    mounting = subprocess.Popen(helper("127.0.0.1"))
    until("the worker starts", lambda: processes("polyfs-worker"))
    [worker] = processes("polyfs-worker")
    assert os.getpgid(worker) == os.getpgrp()
    passed("the worker waits for the cluster in the caller's group")
    subprocess.Popen([BINARY, "waypoint", "--listen", "127.0.0.1"])
    node = "node --data node --listen 127.0.0.1 --waypoint 127.0.0.1"
    subprocess.Popen([BINARY, *node.split()])
    assert mounting.wait(120) == 0
    [keeper] = processes(os.path.basename(os.path.realpath(BINARY)))
    assert os.getpgid(worker) == os.getpgid(keeper) == keeper
    passed("once mounted, it is in the keeper's own group")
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
        passed(f"{words[0]} triggers a mount, which ends when it is unmounted")
    os.close(control)
    subprocess.check_call(["umount", "-ic", POINT])


if __name__ == "__main__":
    if os.getpgrp() != os.getpid():
        os.setpgid(0, 0)
    os.mkdir(POINT)
    os.symlink(BINARY, "mount.polyfs")
    {"groups": groups, "autofs": autofs}[CASE]()

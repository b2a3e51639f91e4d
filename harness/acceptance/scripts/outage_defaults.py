"""Tests mounts without options during an outage: outage_defaults.py BINARY TOOLS CASE.

It runs as testkit/cluster.py describes.
"""

import errno
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from database_volumes import CONTAINER, Caller, outage
from testkit.checks import errno_of, passed
from testkit.cluster import BINARY, Cluster, main, mount_at, run, until
from testkit.commands import Process, sh

FILES = 100
# One second for each file would exceed this.
EXIT_SECONDS = 60
WRITER = f"""
import mmap, os, sys
files = [os.open(f"{{sys.argv[1]}}/{{it}}", os.O_RDWR | os.O_CREAT) for it in range({FILES})]
for it in files:
    os.write(it, b"-")
    os.fsync(it)
    os.lockf(it, os.F_LOCK, 0)
page = mmap.mmap(files[0], 1)
page[0]
print("ready", flush=True)
input()
page[0] = ord("+")
print("stored", flush=True)
input()
os._exit(0)
"""


def start_writer(directory: str) -> Process:
    os.mkdir(directory)
    command, pipe = [sys.executable, "-c", WRITER, directory], subprocess.PIPE
    writer = Process(command, stdin=pipe, stdout=pipe, text=True)
    assert writer.stdout and writer.stdout.readline() == "ready\n"
    return writer


def has_store(directory: str) -> bool:
    return Path(directory, "0").read_bytes() == b"+"


def check_lookups(cluster: Cluster) -> None:
    names = "uploads", "config", "other"
    sh("""cd mnt/brief; mkdir uploads; touch config other; touch ../../inner
        mount --bind ../../inner config""")
    # The mount is to have the attributes of its root cached, and those of none of the files.
    for name in names:
        os.utime(f"mnt/plain/{name}")
    os.stat("mnt/brief")
    cluster.nodes[0].send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        errors = list(pool.map(partial(errno_of, os.stat), [f"mnt/brief/{name}" for name in names]))
    cluster.nodes[0].send_signal(signal.SIGCONT)
    assert errors == [errno.ENOMEM, errno.ENOMEM, errno.EIO], errors
    until("the mount responds", lambda: errno_of(os.stat, "mnt/brief/config") is None)
    sh("umount mnt/brief/config")
    passed("a lookup that times out detaches no mount")


def check_waits() -> None:
    cluster = Cluster(0)
    for name, flags in ("plain", ""), ("unused", ""), ("brief", "--timeout 2s"):
        mount_at(f"mnt/{name}", flags)
    check_lookups(cluster)
    size = os.statvfs("mnt/plain").f_blocks
    unlinked = os.open("mnt/plain/unlinked", os.O_RDWR | os.O_CREAT)
    os.write(unlinked, b"kept")
    os.fsync(unlinked)
    os.unlink("mnt/plain/unlinked")
    exiting, killed = start_writer("mnt/plain/exiting"), start_writer("mnt/plain/killed")
    calls = "fdatasync", "write", "create", "truncate"
    survivors = [Caller(call, "mnt/plain", []) for call in calls]
    for caller in survivors:
        caller.expect("ready")
    with outage(cluster):
        for caller in survivors:
            caller.call()
        for writer in exiting, killed:
            print(file=writer.stdin, flush=True)
            assert writer.stdout and writer.stdout.readline() == "stored\n"
        print(file=exiting.stdin, flush=True)
        killed.kill()
        sh("timeout 30 df mnt/*")
        assert os.statvfs("mnt/plain").f_blocks == size
        assert os.statvfs("mnt/unused").f_blocks > 0
        passed("df responds from the last figures")
        for caller in survivors:
            caller.signal(signal.SIGINT)
        assert (exiting.wait(EXIT_SECONDS), killed.wait(EXIT_SECONDS)) == (0, -signal.SIGKILL)
        passed(f"a process with {FILES} open files exits, and can be killed")
        for caller in survivors:
            caller.expect("waiting", 0)
    for caller in survivors:
        caller.expect("ok")
    passed("a handled SIGINT ends no sync or change")
    assert os.pread(unlinked, 9, 0) == b"kept"
    os.close(unlinked)
    for name in "exiting", "killed":
        until("its store is saved", partial(has_store, f"mnt/unused/{name}"))


def check_bounds() -> None:
    cluster = Cluster(0)
    sh("mkdir mnt; mount --bind mnt mnt; mount --make-shared mnt")
    run("volume create alone --exclusive")
    leaving = mount_at("mnt/leaving", "--volume alone")
    mount_at("mnt/plain", "")
    mount_at("mnt/blind", "", CONTAINER)
    victim, survivor = Caller("fdatasync", "mnt/blind", []), Caller("fdatasync", "mnt/plain", [])
    for caller in victim, survivor:
        caller.expect("ready")
    writer = start_writer("mnt/leaving/files")
    with ThreadPoolExecutor() as pool, outage(cluster):
        for caller in victim, survivor:
            caller.call()
        print(file=writer.stdin, flush=True)
        assert writer.stdout and writer.stdout.readline() == "stored\n"
        writer.kill()
        writer.wait(EXIT_SECONDS)
        victim.signal(signal.SIGKILL)
        command = [BINARY, "sync", "mnt/plain"]
        sync = pool.submit(subprocess.run, command, timeout=120, capture_output=True)
        run("umount mnt/leaving", 1, "not saved yet")
        assert sync.result().returncode == 1, sync.result()
        passed("polyfs sync and polyfs umount give up")
        victim.process.wait(120)
        passed("a process that the mount cannot see can be killed")
        survivor.expect("waiting", 0)
    survivor.expect("ok")
    assert leaving.wait(120) == 0
    mount_at("mnt/again", "--volume alone")
    assert has_store("mnt/again/files")
    passed("the unmounted volume's writes are saved afterwards")


if __name__ == "__main__":
    main(check_waits, check_bounds)

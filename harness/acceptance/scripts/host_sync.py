"""sync(2), syncfs(2) and umount(2) wait for a mount's writes, and no failure of the mount holds up the host.

Usage: host_sync.py quick|limits BINARY WAYPOINT EMPTY_DIRECTORY [NODE_PID]

With NODE_PID, an outage pauses that node, and a remount stands for sync(2), which would reach the mounts of other tests.
Without it, the script must have the machine to itself.
"""

import ctypes
import errno
import mmap
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Self

from testkit.checks import Poller
from testkit.commands import start
from testkit.pages import missing_pages
from testkit.processes import children, name_of

PART, BINARY, WAYPOINT, SCRATCH, *NODE = sys.argv[1:]
DATA = os.urandom(200_000)
LIBC = ctypes.CDLL(None, use_errno=True)
MS_REMOUNT, MNT_FORCE, MNT_DETACH = 32, 1, 2
THREADS = ThreadPoolExecutor(8)
# Started early, because a new child would flush the files that it inherits.
SHELL = subprocess.Popen(
    ["sh"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
)
# The kernel's own method, and the one for kernels before 6.18.
METHODS = ("", "page") if NODE else ("",)
HAS_SYNCFS = tuple(map(int, os.uname().release.split(".")[:2])) >= (6, 18)
until = Poller(60, 0.05)


def polyfs(*words: str) -> None:
    subprocess.run([BINARY, *words], check=True, timeout=60)


def error_of(result: int) -> int:
    return ctypes.get_errno() if result else 0


class Mount:
    """A mount, which is killed at the end of the `with` block."""

    def __init__(self, method: str, *flags: str, prefix: tuple[str, ...] = ()) -> None:
        self.point = Path(tempfile.mkdtemp(dir=SCRATCH))
        self.log = self.point.with_suffix(".log")
        command = [*prefix, BINARY, "mount", str(self.point), "--waypoint", WAYPOINT, "--wait", "90", *flags]
        self.keeper = start(*command, log=self.log, env={**os.environ, "POLYFS_MOUNT_SYNC": method})
        table = Path(f"/proc/{self.keeper.pid}/mountinfo").read_text().splitlines()
        [line] = [line.split() for line in table if f" {self.point} " in line]
        self.device, (self.type, self.source) = line[2], line[-3:-1]
        self.attachment = self.loop_attachment()
        self.files: list[int] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        for file in self.files:
            with suppress(OSError):
                os.close(file)
        LIBC.umount2(bytes(self.point), MNT_FORCE | MNT_DETACH)
        if self.attachment and not sys.exc_info()[0]:
            until(
                "the loop device is free",
                lambda: self.loop_attachment() != self.attachment,
            )

    def loop_attachment(self) -> int | None:
        """Differs for each use of a loop device."""
        with suppress(FileNotFoundError):
            return os.stat(f"/sys/dev/block/{self.device}/loop").st_ino
        return None

    def await_log(self, text: str) -> None:
        until(text, lambda: text in self.log.read_text())

    def children(self) -> dict[str, int]:
        return {name_of(pid): pid for pid in children(self.keeper.pid)}

    def signal_worker(self, number: signal.Signals) -> None:
        os.kill(self.children()["polyfs-worker"], number)

    def kill(self) -> None:
        """Kills the exit watcher first, so that nothing aborts the connection, and the keeper last."""
        if self.keeper.poll() is None:
            self.keeper.send_signal(signal.SIGSTOP)
            for _, pid in sorted(self.children().items()):
                process = os.pidfd_open(pid)
                os.kill(pid, signal.SIGKILL)
                select.select([process], [], [], 2)
                os.close(process)
            self.keeper.kill()
            self.keeper.wait(20)

    def create(self) -> int:
        """Creates a file with the name of the mount point."""
        self.files.append(os.open(self.point / self.point.name, os.O_RDWR | os.O_CREAT))
        # The first fsync commits a deferred create, and the second write takes the lease.
        for _ in range(2):
            os.write(self.files[-1], b".")
            os.fsync(self.files[-1])
        return self.files[-1]

    def syncfs(self) -> int:
        return error_of(LIBC.syncfs(self.files[-1]))

    def sync(self) -> int:
        if NODE:
            LIBC.mount(None, bytes(self.point), None, ctypes.c_ulong(MS_REMOUNT), None)
        else:
            os.sync()
        return 0

    def own_directory(self) -> Callable[[], None]:
        """Returns a function that makes a deferred change."""
        (self.point / "directory/first").mkdir(parents=True)
        return (self.point / "directory/second").mkdir

    def unmount(self) -> int:
        return error_of(LIBC.umount2(bytes(self.point), 0))


@contextmanager
def outage() -> Iterator[None]:
    def switch(number: signal.Signals, verb: str) -> None:
        if NODE:
            os.kill(int(NODE[0]), number)
        else:
            address = WAYPOINT.split(":")[0]
            print(
                f"/busybox ip route {verb} blackhole {address}; echo $?",
                file=SHELL.stdin,
                flush=True,
            )
            assert SHELL.stdout and SHELL.stdout.readline() == "0\n"

    switch(signal.SIGSTOP, "add")
    try:
        yield
    finally:
        switch(signal.SIGCONT, "del")


def exclusive(method: str, *flags: str) -> Mount:
    """On a new exclusive volume, which defers metadata."""
    volume = f"v{os.urandom(4).hex()}"
    polyfs("volume", "create", volume, "--exclusive", "--waypoint", WAYPOINT)
    return Mount(method, "--volume", volume, *flags)


def waits_out(write: Callable[[], object], call: Callable[[], int]) -> None:
    with outage():
        THREADS.submit(write).result(8)
        result = THREADS.submit(call)
        assert not wait([result], 1).done, (
            f"{call} returned {result.result()} in an outage"
        )
    assert result.result(60) == 0


def syncs_wait(method: str) -> None:
    with Mount(method) as mount, Mount("none") as reader:
        assert (mount.source, reader.type) == ("polyfs", "fuse")
        file = mount.create()
        waits_out(lambda: os.pwrite(file, b"first", 0), mount.sync)
        polyfs("reload", str(mount.point))
        os.pwrite(file, bytes(len(DATA)), 0)
        with mmap.mmap(file, 0) as mapping:
            mapping[:] = DATA[::-1]
            waits_out(lambda: mapping.write(DATA), mount.syncfs)
            with outage():
                assert THREADS.submit(mount.syncfs).result(8) == 0, "nothing is unsaved"
            mount.kill()
        assert (reader.point / mount.point.name).read_bytes() == DATA


def syncs_keep_cached_pages(method: str) -> None:
    """The kernel's flusher syncs a mount every 5 s. A machine that stalls for a lease term also loses its pages."""
    with Mount(method) as mount:
        file, lost = mount.create(), list[int]()
        os.pwrite(file, bytes(16 * mmap.PAGESIZE), 0)
        with mmap.mmap(file, 0) as mapping:
            while 0 not in lost:
                assert len(lost) < 3, f"pages that need a READ again: {lost}"
                mapping[:] = os.urandom(len(mapping))
                assert mount.syncfs() == 0
                lost.append(missing_pages(mapping))


def unmount_waits(method: str) -> None:
    with exclusive(method, "--source", "a:1,b") as mount:
        assert (mount.type, mount.source) == ("fuseblk.polyfs", "a:1,b")
        waits_out(mount.own_directory(), mount.unmount)
        assert mount.keeper.wait(60) == 0, mount.log.read_text()


def syncfs_reports_a_crash(method: str) -> None:
    with Mount(method) as mount:
        file = mount.create()
        mount.files.append(os.open(mount.point, os.O_RDONLY))
        with outage():
            os.write(file, DATA)
            mount.signal_worker(signal.SIGKILL)
        mount.await_log("a new worker serves")
        assert [mount.syncfs(), mount.syncfs()] == [errno.EIO, 0]


def kill_during_a_sync(method: str) -> None:
    with Mount(method) as mount:
        file = mount.create()
        with outage():
            os.write(file, DATA)
            result = THREADS.submit(mount.syncfs)
            assert not wait([result], 0.5).done
            mount.kill()
            assert result.result(8) != 0


def kill_as_the_last_of_a_namespace(method: str) -> None:
    """The exiting keeper then unmounts, while it still has the connection open."""
    with Mount(method, prefix=("unshare", "--mount")) as mount:
        assert mount.attachment


def stop_without_a_worker(method: str) -> None:
    with Mount(method) as mount, outage():
        mount.signal_worker(signal.SIGKILL)
        mount.await_log("crashed")
        mount.keeper.terminate()
        mount.keeper.wait(9)


def detach_a_paused_mount(method: str) -> None:
    with Mount(method) as mount:
        mount.signal_worker(signal.SIGSTOP)
        polyfs("umount", "--lazy", str(mount.point))
        mount.signal_worker(signal.SIGCONT)
        assert mount.keeper.wait(60) == 0


def mount_without_a_loop_device(method: str) -> None:
    with Mount(method, prefix=("setpriv", "--bounding-set", "-mknod")) as mount:
        assert mount.type == "fuse"
        mount.create()


def calls_give_up(method: str) -> None:
    """In one long outage. Only syncfs(2) waits it out, where the kernel tells it from sync(2)."""
    with ExitStack() as stack:
        mounts = [
            stack.enter_context(exclusive(method, "--timeout", "never"))
            for _ in range(6)
        ]
        synced, single, unmounted, later, crashed, abandoned = mounts
        files = [mount.create() for mount in (synced, single, later)]
        change = unmounted.own_directory()
        with outage():
            THREADS.submit(change).result(8)
            for file in files:
                THREADS.submit(os.write, file, DATA).result(8)
            for mount in crashed, abandoned:
                mount.signal_worker(signal.SIGKILL)
                mount.await_log("crashed")
            started = time.monotonic()
            lookup = THREADS.submit((crashed.point / "none").exists)
            syncfs = THREADS.submit(single.syncfs)
            bounded = [
                THREADS.submit(call)
                for call in (synced.sync, crashed.sync, unmounted.unmount)
            ]
            assert not wait(bounded, 20).done
            assert THREADS.submit(abandoned.unmount).result(30) == 0
            assert [result.result(40) for result in bounded] == [0, 0, 0]
            assert THREADS.submit(synced.sync).result(8) == 0, (
                "a second call does not wait"
            )
            if HAS_SYNCFS and not method:
                assert THREADS.submit(later.sync).result(15) == 0, (
                    "the limits of several mounts overlap"
                )
            print(f"gave up after {time.monotonic() - started:.0f} s")
            assert not lookup.done()
            if HAS_SYNCFS and not method:
                assert not syncfs.done()
            else:
                assert syncfs.result(30) == errno.EIO
        assert all(
            "gave up after" in it.log.read_text() for it in (synced, unmounted, crashed)
        )
        assert not lookup.result(90)
        assert syncfs.result(90) == (0 if HAS_SYNCFS and not method else errno.EIO)
        assert unmounted.keeper.wait(90) == 0, unmounted.log.read_text()


QUICK = (
    syncs_wait,
    syncs_keep_cached_pages,
    unmount_waits,
    syncfs_reports_a_crash,
    kill_during_a_sync,
    kill_as_the_last_of_a_namespace,
    stop_without_a_worker,
    detach_a_paused_mount,
    mount_without_a_loop_device,
)
for test in QUICK if PART == "quick" else (calls_give_up,):
    for name in METHODS:
        test(name)
        print("ok", test.__name__, name, flush=True)
print("all done")

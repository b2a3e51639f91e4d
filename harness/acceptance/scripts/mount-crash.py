"""Each test writes through a mount of its own, which is killed as the last call returns.

Usage: mount-crash.py BINARY WAYPOINT EMPTY_DIRECTORY [TEST...]
"""

import ctypes
import fcntl
import mmap
import multiprocessing
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from testkit.commands import Done, capture
from testkit.processes import WORKER, children, name_of

BINARY, WAYPOINT, SCRATCH = sys.argv[1], sys.argv[2], Path(sys.argv[3])
# Too large for an inode, so saving it takes more round trips than a rename.
NEW = os.urandom(200_000)
AT_FDCWD, RENAME_EXCHANGE = -100, 2


def worker(keeper: subprocess.Popen[str]) -> int:
    """The ID of the process that serves a mount's requests."""
    return next((pid for pid in children(keeper.pid) if name_of(pid) == WORKER), keeper.pid)


def crash(keeper: subprocess.Popen[str]) -> None:
    """Kills keeper and worker before either can react, and waits until both have exited."""
    keeper.send_signal(signal.SIGSTOP)
    pidfd = os.pidfd_open(worker(keeper))
    signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    keeper.kill()
    keeper.wait(timeout=20)
    assert select.select([pidfd], [], [], 20)[0], "the killed worker did not exit"
    os.close(pidfd)


@contextmanager
def mounted(*flags: str) -> Iterator[tuple[Path, subprocess.Popen[str]]]:
    """Mounts the filesystem, and kills the mount at the end."""
    point = tempfile.mkdtemp(dir=SCRATCH)
    command = [BINARY, "mount", point, "--waypoint", WAYPOINT, "--wait", "60", *flags]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout and process.stdout.readline().startswith("mounted")
        yield Path(point), process
    finally:
        try:
            if process.poll() is None:
                crash(process)
        finally:
            subprocess.run(["umount", "-flci", point], check=False)


def polyfs_sync(path: Path) -> Done:
    return capture(BINARY, "sync", path)


def create(path: Path, flags: int = 0) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | flags)


def write_old(path: Path) -> None:
    with path.open("wb", buffering=0) as file:
        file.write(b"old")
        os.fsync(file)


def store(path: Path) -> mmap.mmap:
    """Leaves NEW in dirty pages, for as long as the caller keeps the mapping."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, len(NEW))
    mapping = mmap.mmap(fd, 0)
    mapping[:] = NEW
    return mapping


def rwf_dsync(path: Path) -> None:
    os.pwritev(create(path, os.O_APPEND), [NEW], 0, os.RWF_DSYNC)


def rwf_sync(path: Path) -> None:
    os.pwritev(create(path, os.O_APPEND), [NEW], 0, os.RWF_SYNC)


def rwf_dsync_buffered(path: Path) -> None:
    os.pwritev(create(path), [NEW], 0, os.RWF_DSYNC)


def direct_by_fcntl(path: Path) -> None:
    fd = create(path)
    fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
    os.write(fd, NEW)


def rename_after_close(path: Path) -> None:
    write_old(path)
    path.with_suffix(".tmp").write_bytes(NEW)
    path.with_suffix(".tmp").rename(path)


def rename_open_file_across_directories(path: Path) -> None:
    write_old(path)
    source = Path(tempfile.mkdtemp(dir=path.parent), "new")
    os.write(create(source), NEW)
    source.rename(path)


def rename_mapped_file(path: Path) -> mmap.mmap:
    write_old(path)
    mapping = store(path.with_suffix(".tmp"))
    path.with_suffix(".tmp").rename(path)
    return mapping


def exchange(path: Path) -> None:
    write_old(path)
    other = path.with_suffix(".tmp")
    os.write(create(other), NEW)
    renameat2 = ctypes.CDLL(None).renameat2
    assert renameat2(AT_FDCWD, bytes(path), AT_FDCWD, bytes(other), RENAME_EXCHANGE) == 0


def truncate_and_close(path: Path) -> None:
    write_old(path)
    path.write_bytes(NEW)


def sync_on_close(path: Path) -> None:
    path.write_bytes(NEW)


def sync_while_open(path: Path, command: list[str]) -> mmap.mmap:
    # Start the child first: it would flush the descriptors that it inherits.
    script = 'echo; read -r _; exec "$@"'
    child = subprocess.Popen(
        ["sh", "-c", script, "sh", *command, path.parent],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert child.stdout and child.stdout.readline()
    mapping = store(path)
    child.communicate(b"\n")
    assert child.returncode == 0
    return mapping


def sync_command(path: Path) -> mmap.mmap:
    return sync_while_open(path, [BINARY, "sync"])


def sync_dash_f(path: Path) -> mmap.mmap:
    return sync_while_open(path, ["sync", "-f"])


def sync_reports_errors(directory: Path) -> None:
    for path, message in ((SCRATCH, "not on a PolyFS"), (SCRATCH / "none", "No such")):
        result = polyfs_sync(path)
        assert result.returncode == 1 and message in result.stderr, result
    with mounted() as (point, process):
        os.write(create(point / directory.name / "lost"), NEW)
        os.kill(worker(process), signal.SIGSTOP)
        assert (directory / "lost").read_bytes() != NEW, "saved before the pause"
        write_old(directory / "lost")
        os.kill(worker(process), signal.SIGCONT)
        result = polyfs_sync(point)
        assert result.returncode == 1 and "were lost" in result.stderr, result
        assert polyfs_sync(point).returncode == 0, "a loss is reported once"


def kill_during_invalidation(directory: Path) -> None:
    """The killed process must exit although one of its threads waits for a page."""

    def append(path: Path) -> None:
        with suppress(OSError), path.open("ab", buffering=0) as log:
            while True:
                log.write(b"x")

    def keep_dirty(path: Path) -> None:
        with suppress(OSError), path.open("r+b") as file, mmap.mmap(file.fileno(), 1) as page:
            while True:
                page[0] = 1
                time.sleep(0.0001)

    fork = multiprocessing.get_context("fork")
    with mounted() as (point, _):
        users = []
        for number in range(6):
            path = point / directory.name / f"log{number}"
            write_old(path)
            users += [fork.Process(target=work, args=(path,)) for work in (append, keep_dirty)]
        for user in users:
            user.start()
        time.sleep(0.3)
    for user in users:
        user.kill()
        user.join()


def main() -> None:
    writers: list[Callable[[Path], object]] = [
        rwf_dsync,
        rwf_sync,
        rwf_dsync_buffered,
        direct_by_fcntl,
        rename_after_close,
        rename_open_file_across_directories,
        rename_mapped_file,
        exchange,
        truncate_and_close,
        sync_on_close,
        sync_command,
        sync_dash_f,
    ]

    def selected(test: Callable[[Path], object]) -> bool:
        return not sys.argv[4:] or test.__name__ in sys.argv[4:]

    config = SCRATCH / "mount.toml"
    config.write_text("sync-on-close = true\n")
    with mounted() as (survivor, _):
        # A directory each: changing one that a dead mount has cached waits for its lease.
        directories = {
            test: Path(tempfile.mkdtemp(dir=survivor)) for test in filter(selected, writers)
        }
        spare = Path(tempfile.mkdtemp(dir=survivor))
        mappings = []
        for test, directory in directories.items():
            flags = ["--config", str(config)] if test is sync_on_close else []
            with mounted(*flags) as (point, _):
                mappings.append(test(point / directory.name / "file"))
        lost = []
        for test, directory in directories.items():
            if (directory / "file").read_bytes() == NEW:
                print("ok", test.__name__, flush=True)
            else:
                lost.append(test.__name__)
        assert not lost, f"lost data: {lost}"
        for check in filter(selected, (sync_reports_errors, kill_during_invalidation)):
            check(spare)
            print("ok", check.__name__, flush=True)
    print("all done")


main()

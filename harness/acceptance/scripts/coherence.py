"""Regression tests for combinations of accesses that once lost data or returned stale bytes.

Usage: coherence.py MOUNT_A MOUNT_B POLYFS WAYPOINT [TEST...]
The mounts must be of the volume `default`, whose quota one test changes.
"""

import contextlib
import ctypes
import errno
import fcntl
import itertools
import mmap
import multiprocessing
import os
import random
import re
import resource
import struct
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from collections.abc import Callable, Iterator
from pathlib import Path

PAGE = mmap.PAGESIZE
MIB = 1 << 20
WINDOW = 1 << 15
# Longer than a mount keeps the state of a closed file.
IDLE_SECONDS = 13
MS_SYNC = 4
MNT_DETACH = 2
MS_BIND, MS_PRIVATE = 1 << 12, 1 << 18
SYS_OPEN_TREE, SYS_MOUNT_SETATTR = 428, 442
AT_FDCWD, AT_EMPTY_PATH, OPEN_TREE_CLONE, MOUNT_ATTR_IDMAP = -100, 0x1000, 1, 0x100000
IOCB_CMD_PWRITE = 1
RWF_NOAPPEND = 0x20
SYNC_FILE_RANGE_WRITE = 2
SYS_IO_URING_SETUP, SYS_IO_URING_ENTER = 425, 426
IORING_OP_WRITE, IORING_OP_FTRUNCATE, IORING_ENTER_GETEVENTS, IORING_OFF_SQES = 23, 55, 1, 0x10000000

LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.mmap.restype = ctypes.c_void_p
FORK = multiprocessing.get_context("fork")

# Yields the seconds to pause after each step.
Loop = Iterator[float]
Reader = Callable[[int, int], bytes]


def require_linux(*version: int) -> None:
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < version:
        raise unittest.SkipTest(f"needs Linux {version[0]}.{version[1]}")


def syscall(*arguments: object) -> int:
    result: int = LIBC.syscall(*(ctypes.c_long(it) if isinstance(it, int) else it for it in arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def address_of(buffer: mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def aio_write(fd: int, data: bytes, offset: int, flags: int = 0) -> int:
    """Returns the byte count, or the negated error number."""
    setup, destroy, submit, wait = {"x86_64": (206, 207, 209, 208), "aarch64": (0, 1, 2, 4)}[os.uname().machine]
    context, event, buffer = ctypes.c_ulong(), (ctypes.c_int64 * 4)(), mmap.mmap(-1, len(data))
    buffer[:] = data
    request = struct.pack("12xIHhIQQq16x", flags, IOCB_CMD_PWRITE, 0, fd, address_of(buffer), len(data), offset)
    syscall(setup, 1, ctypes.byref(context))
    syscall(submit, context, 1, ctypes.byref(ctypes.c_char_p(request)))
    syscall(wait, context, 1, 1, event, None)
    syscall(destroy, context)
    return int(event[2])


def io_uring(opcode: int, fd: int, offset: int, address: int = 0, length: int = 0) -> int:
    """Runs one operation. Returns its result, or the negated error number."""
    parameters = (ctypes.c_uint32 * 30)()
    try:
        ring = syscall(SYS_IO_URING_SETUP, 1, parameters)
    except OSError as error:
        raise unittest.SkipTest(f"io_uring: {error}") from error
    submission_tail, completions = parameters[11], parameters[25]
    with mmap.mmap(ring, PAGE) as queues, mmap.mmap(ring, PAGE, offset=IORING_OFF_SQES) as entries:
        struct.pack_into("B3xiQQI", entries, 0, opcode, fd, offset, address, length)
        struct.pack_into("I", queues, submission_tail, 1)
        syscall(SYS_IO_URING_ENTER, ring, 1, 1, IORING_ENTER_GETEVENTS, None, 0)
        os.close(ring)
        return int(struct.unpack_from("8xi", queues, completions)[0])


def shared_counters(count: int) -> memoryview:
    return memoryview(mmap.mmap(-1, 8 * count)).cast("q")


def race(seconds: float, *loops: Loop) -> None:
    """Runs each loop in a process of its own."""
    deadline = time.monotonic() + seconds

    def drive(loop: Loop) -> None:
        for pause in loop:
            if time.monotonic() > deadline:
                break
            time.sleep(pause)

    processes = [FORK.Process(target=drive, args=[loop]) for loop in loops]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    assert not any(process.exitcode for process in processes), processes


@contextlib.contextmanager
def locked(fd: int) -> Iterator[None]:
    fcntl.flock(fd, fcntl.LOCK_EX)
    yield
    fcntl.flock(fd, fcntl.LOCK_UN)


def locked_writes_at_the_end(a: Path, b: Path) -> None:
    """No record is lost, although the file was once opened with O_APPEND and readers follow it."""
    count = shared_counters(1)

    def write(path: Path) -> Loop:
        fd = os.open(path, os.O_RDWR)
        os.close(os.open(path, os.O_WRONLY | os.O_APPEND))
        while True:
            with locked(fd):
                os.lseek(fd, 0, os.SEEK_END)
                os.write(fd, b"%099d\n" % count[0])
                os.fsync(fd)
                count[0] += 1
            yield 0.002

    def follow(path: Path) -> Loop:
        fd = os.open(path, os.O_RDONLY)
        while True:
            os.read(fd, WINDOW)
            yield 0.002

    a.touch()
    race(8, write(a), write(b), follow(a), follow(b))
    found = a.read_bytes().split()
    assert list(map(int, found)) == list(range(count[0])), f"{len(found)} of {count[0]} records"


def large_aio_append_keeps_its_order(a: Path, _b: Path) -> None:
    data = b"1" * MIB + b"2" * MIB + b"3" * MIB + b"4" * PAGE

    def append() -> Loop:
        while True:
            fd = os.open(a, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
            assert aio_write(fd, data, 0) == len(data)
            os.close(fd)
            assert a.read_bytes() == data
            yield 0

    race(4, append())


def refused_aio_write_changes_nothing(a: Path, b: Path) -> None:
    def set_quota(size: str) -> None:
        subprocess.check_output([sys.argv[3], "volume", "set", "default", "--size", size, "--waypoint", sys.argv[4]])

    here, data = os.open(a, os.O_WRONLY | os.O_CREAT | os.O_DIRECT), b"b" * 4 * MIB
    filler = os.open(a.with_suffix(".filler"), os.O_WRONLY | os.O_CREAT | os.O_SYNC)
    with b.open("r+b", buffering=0) as there:
        there.write(data)
        os.fsync(there)
    set_quota("4MiB")
    try:
        with contextlib.suppress(OSError):
            for _ in range(400):
                os.write(filler, bytes(MIB))
                time.sleep(0.1)
        assert aio_write(here, bytes(MIB), len(data)) == -errno.EDQUOT
    finally:
        set_quota("none")
    assert b.read_bytes()[: len(data)] == data, f"{b.stat().st_size} bytes are left"


def faulting_io_uring_write_changes_nothing(a: Path, b: Path) -> None:
    """The write fails before it reaches the mount, and the kernel then truncates the file to its outdated size."""
    here, there = os.open(a, os.O_WRONLY | os.O_CREAT | os.O_DIRECT), os.open(b, os.O_WRONLY | os.O_APPEND)
    for count in range(1, 21):
        os.write(there, b"b" * PAGE)
        # A mount that cannot read kernel stacks needs the lock.
        with locked(here) if os.geteuid() or count % 2 else contextlib.nullcontext():
            assert io_uring(IORING_OP_WRITE, here, MIB, address=PAGE, length=PAGE) == -errno.EFAULT
        assert b.read_bytes() == b"b" * PAGE * count


def io_uring_truncates_to_an_outdated_size(a: Path, b: Path) -> None:
    require_linux(6, 9)
    here, there = os.open(a, os.O_WRONLY | os.O_CREAT | os.O_DIRECT), os.open(b, os.O_WRONLY | os.O_APPEND)
    for _ in range(10):
        os.write(there, b"b")
        assert io_uring(IORING_OP_FTRUNCATE, here, 0) == 0
        assert not b.read_bytes()


@contextlib.contextmanager
def mounted(kind: bytes, path: Path) -> Iterator[None]:
    if LIBC.mount(kind, bytes(path), kind, ctypes.c_ulong(0), None):
        raise unittest.SkipTest("needs root")
    try:
        yield
    finally:
        assert LIBC.umount2(bytes(path), MNT_DETACH) == 0


def write_beside_queued_write_back(a: Path, b: Path, condition: contextlib.AbstractContextManager[None]) -> mmap.mmap:
    """Stores to the first byte on `a`, and writes the second on `b` while that page waits for a background slot."""
    a.write_bytes(b"..")
    here, there, directory = os.open(a, os.O_RDWR), os.open(b, os.O_RDWR), os.open(a.parent, os.O_RDONLY)
    mapping = mmap.mmap(here, 0)
    with tempfile.TemporaryDirectory() as control, mounted(b"fusectl", Path(control)), condition:
        device = os.fstat(here).st_dev
        slots = Path(control, str(os.major(device) << 20 | os.minor(device)), "max_background")
        usual = slots.read_bytes()
        mapping[:1] = b"a"
        slots.write_bytes(b"0")
        try:
            assert LIBC.sync_file_range(here, ctypes.c_long(0), ctypes.c_long(0), SYNC_FILE_RANGE_WRITE) == 0
            writer = threading.Thread(target=os.pwrite, args=[there, b"b", 1])
            writer.start()
            writer.join(0.5)
        finally:
            slots.write_bytes(usual)
            # The next background request restarts the queue.
            os.close(directory)
        writer.join()
    return mapping


def queued_write_back_precedes_remote_write(a: Path, b: Path) -> None:
    write_beside_queued_write_back(a, b, contextlib.nullcontext()).flush()
    assert b.read_bytes() == b"ab"


def late_write_back_is_saved_or_reported(a: Path, b: Path) -> None:
    """A hidden mount cannot wait for the queue."""
    mapping = write_beside_queued_write_back(a, b, mounted(b"tmpfs", a.parent))
    is_saved = LIBC.msync(ctypes.c_void_p(address_of(mapping)), ctypes.c_size_t(PAGE), MS_SYNC) == 0
    assert b.read_bytes() == (b"ab" if is_saved else b".b")


def read_write_append_lands_at_the_end(a: Path, b: Path) -> None:
    require_linux(6, 6)
    here = os.open(a, os.O_RDWR | os.O_APPEND | os.O_CREAT)
    with b.open("ab") as there:
        there.write(b"b" * WINDOW)
    os.write(here, b"a" * WINDOW)
    assert by_sendfile(here, 0) == b"b" * WINDOW


def read_write_appends_stay_whole(a: Path, b: Path) -> None:
    require_linux(6, 6)
    records, counts = [b"a" * 2999, b"b" * 2999], shared_counters(2)

    def append(path: Path, index: int) -> Loop:
        fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT)
        while True:
            os.write(fd, records[index] + b"\n")
            counts[index] += 1
            yield 0.0001

    race(4, append(a, 0), append(b, 1))
    assert list(map(a.read_bytes().split().count, records)) == list(counts)


def appends_of_every_kind_stay_whole(a: Path, b: Path) -> None:
    """The kernel divides some of these into several requests, and does not mark others as appends."""

    def append(path: Path, letter: bytes, counts: memoryview, kind: tuple[int, int, int, int]) -> Loop:
        access, flags, buffers, length = kind
        fd = os.open(path, access)
        fcntl.fcntl(fd, fcntl.F_SETFL, 0 if flags else os.O_APPEND)
        record = [letter * length] * buffers + [b"\n"]
        while True:
            assert os.pwritev(fd, record, 0, flags) == buffers * length + 1
            counts[letter == b"b"] += 1
            yield 0.001

    for access, flags in itertools.product((os.O_WRONLY, os.O_RDWR), (0, os.RWF_APPEND)):
        for buffers, length in (1, 2999), (999, 3), (1, MIB + 1):
            kind, counts = (access, flags, buffers, length), shared_counters(2)
            a.write_bytes(b"")
            race(0.7, append(a, b"a", counts, kind), append(b, b"b", counts, kind))
            lines = a.read_bytes().split()
            whole = [lines.count(letter * buffers * length) for letter in (b"a", b"b")]
            assert whole == list(counts), f"{kind}: {whole} of {list(counts)} records are whole"


def asynchronous_append_overwrites_nothing(a: Path, b: Path) -> None:
    """The mount cannot see its flag, so it may fail once. A write into a hole never does."""
    for access in os.O_WRONLY, os.O_RDWR:
        here, there = os.open(a, access | os.O_CREAT | os.O_TRUNC), os.open(b, os.O_WRONLY)
        os.pwrite(there, b"b" * 100, 100)
        assert aio_write(here, b"h" * 100, 0) == 100
        os.fstat(here)
        os.pwrite(there, b"b" * 100, 200)
        while (written := aio_write(here, b"a" * 100, 0, os.RWF_APPEND)) == -errno.EINTR:
            time.sleep(0.01)
        assert written == 100
        assert b.read_bytes() == b"h" * 100 + b"b" * 200 + b"a" * 100


def write_without_append_keeps_its_offset(a: Path, b: Path) -> None:
    require_linux(6, 9)
    fd = os.open(a, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(fd, b"----body")
    os.pwritev(fd, [b"HEAD"], 0, RWF_NOAPPEND)
    assert b.read_bytes() == b"HEADbody"


def truncating_open_hides_no_write(a: Path, _b: Path) -> None:
    """Once both calls have returned, the kernel's size is the file's."""
    writer, reader = os.open(a, os.O_WRONLY | os.O_CREAT), os.open(a, os.O_RDONLY)
    for _ in range(200):
        opener = threading.Thread(target=lambda: os.close(os.open(a, os.O_WRONLY | os.O_TRUNC)))
        opener.start()
        time.sleep(random.random() * 0.002)
        os.pwrite(writer, b"x" * 3000, 0)
        opener.join()
        assert by_sendfile(reader, 0) == os.pread(reader, WINDOW, 0)


def map_then_grow(a: Path, b: Path, added: int) -> tuple[int, int]:
    """Returns a descriptor and a mapping's address on `a`. Avoids the mmap module, which calls fstat."""
    here, there = os.open(a, os.O_RDWR | os.O_CREAT), os.open(b, os.O_RDWR)
    with locked(here):
        os.write(here, b"a" * 100)
        protection = mmap.PROT_READ | mmap.PROT_WRITE
        address = LIBC.mmap(None, ctypes.c_size_t(MIB), protection, mmap.MAP_SHARED, here, ctypes.c_long(0))
    with locked(there):
        os.pwrite(there, b"b" * added, 100)
        os.fsync(there)
    return here, address


def store_into_remote_growth(a: Path, b: Path) -> None:
    here, address = map_then_grow(a, b, 100)
    with locked(here):
        ctypes.memmove(address + 150, b"STORE", 5)
        assert LIBC.msync(ctypes.c_void_p(address), ctypes.c_size_t(PAGE), MS_SYNC) == 0
    assert b.read_bytes() == b"a" * 100 + b"b" * 50 + b"STORE" + b"b" * 45


def store_before_remote_growth(a: Path, b: Path) -> None:
    here, address = map_then_grow(a, b, 100)
    with locked(here):
        ctypes.memmove(address, b"HEAD", 4)
        os.pwrite(here, b"c" * 100, 200)
        os.fsync(here)
    assert b.read_bytes() == b"HEAD" + b"a" * 96 + b"b" * 100 + b"c" * 100


def load_from_remote_growth(a: Path, b: Path) -> None:
    here, address = map_then_grow(a, b, 5 * PAGE)
    with locked(here):
        assert ctypes.string_at(address + 3 * PAGE, 1) == b"b"


def growth_reaches_an_idle_file(a: Path, b: Path) -> None:
    """sendfile stops at the kernel's size, and never asks for it."""
    here, _ = map_then_grow(a, b, 5 * PAGE)
    copy, deadline = os.memfd_create("copy"), time.monotonic() + 20
    while not os.sendfile(copy, here, 3 * PAGE, 1):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    assert os.pread(copy, 1, 0) == b"b"


def size_shrinks_on_a_moved_mount(local: Path, remote: Path) -> None:
    """The mount lowers the kernel's size by calls through itself, so it must find its new place."""
    if os.geteuid():
        raise unittest.SkipTest("needs root")
    local.write_bytes(b"a" * 9000)
    fd, point = os.open(local, os.O_RDONLY), bytes(local.parent)
    with tempfile.TemporaryDirectory() as other:
        assert LIBC.mount(point, other.encode(), None, ctypes.c_ulong(MS_BIND), None) == 0
        assert LIBC.mount(None, other.encode(), None, ctypes.c_ulong(MS_PRIVATE), None) == 0
        assert LIBC.mount(b"cover", point, b"tmpfs", ctypes.c_ulong(0), None) == 0
        try:
            os.truncate(remote, 10)
            # A lock gives the kernel no attributes, and this stat sends no request.
            fcntl.flock(fd, fcntl.LOCK_SH)
            cached = subprocess.check_output(["stat", "--cached=always", "-c%s", "-"], stdin=fd)
            assert int(cached) == 10, f"the kernel's size is {int(cached)}"
        finally:
            LIBC.umount2(point, MNT_DETACH)
            LIBC.umount2(other.encode(), MNT_DETACH)


def locked_appends_through_the_cache(a: Path, b: Path) -> None:
    """Both kinds of append use the kernel's size, which a lock corrects in either direction."""
    here, there = os.open(a, os.O_RDWR | os.O_CREAT), os.open(b, os.O_RDWR)
    for open_flags, write_flags in (0, os.RWF_APPEND), (os.O_APPEND, 0):
        fcntl.fcntl(here, fcntl.F_SETFL, open_flags)
        for size in 3 * PAGE + 1, 100:
            with locked(there):
                os.ftruncate(there, 0)
                os.pwrite(there, b"b" * size, 0)
            with locked(here):
                os.pwritev(here, [b"a" * 2 * PAGE], 0, write_flags)
            assert a.read_bytes() == b.read_bytes() == b"b" * size + b"a" * 2 * PAGE


def store_after_opening_under_a_shared_lease(a: Path, b: Path) -> None:
    """The other mount's write conflicts with no store, so msync must succeed."""
    b.write_bytes(b"b" * PAGE)
    assert a.read_bytes()
    here = os.open(a, os.O_RDWR)
    os.pwrite(os.open(b, os.O_RDWR), b"B", 0)
    with mmap.mmap(here, PAGE) as mapping:
        mapping[1:2] = b"a"
        mapping.flush()
    assert b.read_bytes()[:3] == b"Bab"


def mapping_shows_own_write(a: Path, _b: Path) -> None:
    """Meanwhile, another process calls fstat and loads from a different page."""
    length = MIB - PAGE

    def write() -> Loop:
        fd = os.open(a, os.O_RDWR)
        mapping = mmap.mmap(fd, 0)
        for version in itertools.count():
            mark = version.to_bytes(8, "big")
            os.pwrite(fd, mark * (length // 8), 0)
            assert mapping[:8] == mark
            yield 0

    def load() -> Loop:
        fd = os.open(a, os.O_RDONLY)
        mapping = mmap.mmap(fd, 0, prot=mmap.PROT_READ)
        while True:
            os.fstat(fd)
            assert mapping[length] == ord(".")
            yield 0.001

    a.write_bytes(b"." * MIB)
    race(10, write(), load())


def by_read(fd: int, offset: int) -> bytes:
    buffer = mmap.mmap(-1, WINDOW)
    return buffer[: os.preadv(fd, [buffer], offset)]


def by_mapping(fd: int, offset: int) -> bytes:
    with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as mapping:
        return mapping[offset : offset + WINDOW]


def by_sendfile(fd: int, offset: int) -> bytes:
    with open(os.memfd_create("copy"), "rb") as copy:
        return os.pread(copy.fileno(), os.sendfile(copy.fileno(), fd, offset, WINDOW), 0)


def by_splice(fd: int, offset: int) -> bytes:
    reader, writer = os.pipe()
    os.splice(fd, writer, WINDOW, offset_src=offset)
    os.close(writer)
    with open(reader, "rb") as pipe:
        return pipe.read()


def read_tail(path: Path, read: Reader, flags: int, appended: memoryview) -> Loop:
    fd = os.open(path, os.O_RDONLY | flags)
    while True:
        size = 1 + sum(appended)
        offset = (size - 1) // PAGE * PAGE
        if read in (by_sendfile, by_splice):
            os.fstat(fd)
        data = read(fd, offset)
        assert 0 not in data, f"{read.__name__} returned zeros"
        assert offset + len(data) >= size, f"{read.__name__} ended early"
        yield 0.0005


def race_with_appends(writers: list[Path], reader: Path, read: Reader, flags: int = 0) -> None:
    appended = shared_counters(len(writers))

    def append(index: int) -> Loop:
        fd, lengths = os.open(writers[index], os.O_WRONLY | os.O_APPEND), random.Random(index)
        while True:
            appended[index] += os.write(fd, b"x" * lengths.randrange(50, 3000))
            yield 0.002

    writers[0].write_bytes(b"x")
    readers = [read_tail(reader, read, flags, appended) for _ in range(3)]
    race(2 * len(writers), *map(append, range(len(writers))), *readers)
    assert reader.read_bytes() == b"x" * (1 + sum(appended))


def reads_during_remote_appends(a: Path, b: Path) -> None:
    for read in by_read, by_mapping, by_sendfile, by_splice:
        race_with_appends([a], b, read)


def reads_while_both_append(a: Path, b: Path) -> None:
    race_with_appends([a, b], b, by_read)


def direct_reads_while_both_append(a: Path, b: Path) -> None:
    race_with_appends([a, b], b, by_read, os.O_DIRECT)


def direct_reads_during_truncation(a: Path, b: Path) -> None:
    def rewrite() -> Loop:
        fd, sizes = os.open(a, os.O_WRONLY), random.Random(0)
        while True:
            os.pwrite(fd, b"x" * 12000, 0)
            yield 0.002
            os.ftruncate(fd, sizes.randrange(1, 12000))

    a.write_bytes(b"x")
    race(5, rewrite(), *(read_tail(b, by_read, os.O_DIRECT, shared_counters(1)) for _ in range(3)))


def closed_file_keeps_its_pages(a: Path, _b: Path) -> None:
    pages = 256

    def cached_pages(path: Path) -> int:
        flags = ctypes.create_string_buffer(pages)
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapping:
            assert LIBC.mincore(ctypes.c_void_p(address_of(mapping)), ctypes.c_size_t(len(mapping)), flags) == 0
        return sum(flag & 1 for flag in flags.raw)

    with a.open("wb", buffering=0) as file:
        file.write(b"x" * pages * PAGE)
        os.fsync(file)
    a.read_bytes()
    # The pipe's references protect the pages from memory reclaim, but not from an invalidation.
    _, pipe = os.pipe()
    fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, pages * PAGE)
    with a.open("rb") as source:
        source.read()
        assert os.splice(source.fileno(), pipe, pages * PAGE, offset_src=0) == pages * PAGE
    assert cached_pages(a) == pages
    time.sleep(IDLE_SECONDS)
    assert cached_pages(a) == pages


def id_mapped_mount(a: Path, b: Path) -> None:
    """The mount shows each stored ID plus `shift`."""
    require_linux(6, 12)
    if os.geteuid() != 0:
        raise unittest.SkipTest("needs root")
    shift = 100000

    def assert_owner(name: str, uid: int, gid: int) -> None:
        for path, added in (Path(name), shift), (a / name, 0), (b / name, 0):
            found = path.lstat()
            assert (found.st_uid, found.st_gid) == (uid + added, gid + added), (path, found)

    command = ["unshare", "--user", "sh", "-c", "echo; cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout and holder.stdout.readline()
        for name in "uid_map", "gid_map":
            Path(f"/proc/{holder.pid}/{name}").write_text(f"0 {shift} 65536")
        namespace = os.open(f"/proc/{holder.pid}/ns/user", os.O_RDONLY)
    a.mkdir()
    os.chown(a, 5, 6)
    tree = syscall(SYS_OPEN_TREE, AT_FDCWD, bytes(a), OPEN_TREE_CLONE)
    attributes = struct.pack("4Q", MOUNT_ATTR_IDMAP, 0, 0, namespace)
    syscall(SYS_MOUNT_SETATTR, tree, b"", AT_EMPTY_PATH, attributes, len(attributes))
    os.fchdir(tree)
    os.setegid(shift + 6)
    os.seteuid(shift + 5)
    Path("file").write_bytes(b"x")
    os.mkdir("directory")
    os.symlink("file", "link")
    os.mkfifo("fifo")
    with contextlib.suppress(PermissionError):
        os.chown("file", shift + 7, -1)
    os.seteuid(0)
    os.setegid(0)
    for name in "file", "directory", "link", "fifo":
        assert_owner(name, 5, 6)
        os.lchown(name, shift + 7, shift + 8)
        assert_owner(name, 7, 8)


def copy_of_zeros_extends_a_dirty_page(a: Path, _: Path) -> None:
    a.with_suffix(".source").write_bytes(bytes(1000))
    with a.with_suffix(".source").open("rb") as source, a.open("w+b", buffering=0) as target:
        target.write(b"a" * 100)
        with mmap.mmap(target.fileno(), 100) as mapping:
            mapping[0] = ord("b")
        # `os.copy_file_range` would repeat the call after EINTR.
        copied = LIBC.copy_file_range(source.fileno(), None, target.fileno(), None, ctypes.c_size_t(1000), 0)
        assert copied == 1000, os.strerror(ctypes.get_errno())
    assert a.read_bytes() == b"b" + b"a" * 99 + bytes(1000)


TESTS = [
    closed_file_keeps_its_pages,
    id_mapped_mount,
    locked_writes_at_the_end,
    large_aio_append_keeps_its_order,
    read_write_append_lands_at_the_end,
    read_write_appends_stay_whole,
    appends_of_every_kind_stay_whole,
    asynchronous_append_overwrites_nothing,
    write_without_append_keeps_its_offset,
    truncating_open_hides_no_write,
    store_into_remote_growth,
    store_before_remote_growth,
    load_from_remote_growth,
    growth_reaches_an_idle_file,
    size_shrinks_on_a_moved_mount,
    locked_appends_through_the_cache,
    store_after_opening_under_a_shared_lease,
    queued_write_back_precedes_remote_write,
    late_write_back_is_saved_or_reported,
    faulting_io_uring_write_changes_nothing,
    io_uring_truncates_to_an_outdated_size,
    mapping_shows_own_write,
    copy_of_zeros_extends_a_dirty_page,
    reads_during_remote_appends,
    reads_while_both_append,
    direct_reads_while_both_append,
    direct_reads_during_truncation,
    # Last, because the quota takes a moment to lift.
    refused_aio_write_changes_nothing,
]


def run(test: Callable[[Path, Path], None]) -> None:
    try:
        test(*(Path(mount, test.__name__).absolute() for mount in sys.argv[1:3]))
        print("ok", test.__name__)
    except unittest.SkipTest as reason:
        print(f"skipped {test.__name__}: {reason}")


def main() -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    tests, failed = {test.__name__: test for test in TESTS}, []
    for name in sys.argv[5:] or tests:
        # A process for each test closes its files, and contains a SIGBUS.
        process = FORK.Process(target=run, args=[tests[name]], name=name)
        process.start()
        process.join()
        if process.exitcode:
            failed.append(f"FAILED {name}: exit code {process.exitcode}")
    if failed:
        sys.exit("\n".join(failed))
    print("all done")


if __name__ == "__main__":
    main()

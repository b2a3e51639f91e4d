"""Calls that race in the kernel's cache lose no bytes and show no false ones. All tests pass on ext4.

Usage: cache_races.py MOUNT_A MOUNT_B [--hidden] [TEST...]

--hidden says that the mounts cannot inspect their callers, as from another PID namespace.
The tests in KERNEL_LIMITS run only by name: they fail on FUSE, and show whether a new kernel has changed that.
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
import struct
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PAGE = mmap.PAGESIZE
SECONDS = 3
RECORD_BYTES = 3000
RWF_NOAPPEND = 0x20
MS_SYNC = 4
FORK = multiprocessing.get_context("fork")
LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.mmap.restype = ctypes.c_void_p

Test = Callable[[Path, Path], None]


def rounds(least: int) -> Iterator[int]:
    """Counts for SECONDS, and to `least` on a slow machine."""
    number, end = 0, time.monotonic() + SECONDS
    while number < least or time.monotonic() < end:
        yield number
        number += 1


@contextlib.contextmanager
def repeating(pause: float, *steps: Callable[[], object]) -> Iterator[None]:
    """Repeats each step in a process of its own."""
    stop = FORK.Event()

    def repeat(step: Callable[[], object]) -> None:
        while not stop.is_set():
            step()
            time.sleep(pause)

    processes = [FORK.Process(target=repeat, args=(step,), daemon=True) for step in steps]
    for process in processes:
        process.start()
    yield
    stop.set()
    for process in processes:
        process.join()
        assert process.exitcode == 0, "a concurrent process failed"


def create(path: Path, content: bytes, flags: int = 0) -> int:
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | flags)
    assert os.write(fd, content) == len(content)
    return fd


def map_shared(fd: int, length: int) -> int:
    """Returns the address. Python's own mappings call fstat, and cannot be longer than the file."""
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    return int(LIBC.mmap(None, ctypes.c_size_t(length), protection, mmap.MAP_SHARED, fd, ctypes.c_long(0)))


def msync(address: int) -> None:
    assert LIBC.msync(ctypes.c_void_p(address), ctypes.c_size_t(PAGE), MS_SYNC) == 0


def aio_write(fd: int, address: int, length: int, offset: int) -> int:
    """Returns the byte count, or the negated error number."""
    setup, destroy, submit, wait = {"x86_64": (206, 207, 209, 208), "aarch64": (0, 1, 2, 4)}[os.uname().machine]
    context, one, event = ctypes.c_ulong(), ctypes.c_long(1), (ctypes.c_int64 * 4)()
    iocb = ctypes.create_string_buffer(struct.pack("16xH2xIQQq16x", 1, fd, address, length, offset))
    assert LIBC.syscall(setup, one, ctypes.byref(context)) == 0
    assert LIBC.syscall(submit, context, one, ctypes.byref(ctypes.c_void_p(ctypes.addressof(iocb)))) == 1
    assert LIBC.syscall(wait, context, one, one, event, None) == 1
    LIBC.syscall(destroy, context)
    return int(event[2])


def store_during_copy(local: Path, remote: Path) -> None:
    """copy_file_range keeps a store to the page in which its range starts."""
    length, overlaps = 16 << 20, 0
    source = create(local.with_suffix(".source"), b"p" * length)
    os.fsync(source)
    for number in range(8):
        name = f"{local.name}-{number}"
        fd = create(local.with_name(name), b"-" * 512)
        header = map_shared(fd, PAGE)
        with ThreadPoolExecutor() as pool:
            copy = pool.submit(os.copy_file_range, source, fd, length, 0, 512)
            time.sleep(0.001 * (1 + number))
            overlaps += copy.running()
            ctypes.memmove(header, b"HEAD", 4)
            assert copy.result() > 0
        msync(header)
        os.fsync(fd)
        with remote.with_name(name).open("rb") as stored:
            assert (os.pread(fd, 4, 0), stored.read(4)) == (b"HEAD", b"HEAD"), f"copy {number} erased the store"
        os.ftruncate(fd, 0)
    assert overlaps, "no store overlapped a copy"


def direct_read_into_mapping(local: Path, _remote: Path) -> None:
    """stat does not drop a mapped page while an O_DIRECT read fills it."""
    pieces = [letter * (64 << 10) for letter in (b"a", b"b")]
    length, source_path = len(pieces[0]), local.with_suffix(".source")
    source_path.write_bytes(b"".join(pieces))
    local.write_bytes(bytes(length))
    source = os.open(source_path, os.O_RDONLY | os.O_DIRECT)
    with mmap.mmap(os.open(local, os.O_RDWR), length) as mapping, repeating(0.002, local.stat):
        for number in rounds(200):
            assert os.preadv(source, [mapping], number % 2 * length) == length
            mapping.flush()
            assert mapping[:] == pieces[number % 2], f"read {number} is lost"


def write_during_truncating_open(local: Path, _remote: Path) -> None:
    """In either order, the kernel then has the file's size. sendfile and RWF_APPEND use it without a request."""
    record = b"x" * RECORD_BYTES
    local.touch()
    writer, reader, copy = os.open(local, os.O_WRONLY), os.open(local, os.O_RDONLY), os.memfd_create("copy")
    with ThreadPoolExecutor() as pool:
        for number in rounds(40):
            opened = pool.submit(os.open, local, os.O_WRONLY | os.O_TRUNC)
            time.sleep(random.random() * 0.002)
            os.pwrite(writer, record, 0)
            os.close(opened.result())
            os.fsync(writer)
            if number % 2:
                os.lseek(copy, 0, os.SEEK_SET)
                sent = os.sendfile(copy, reader, 0, 2 * RECORD_BYTES)
                assert sent == len(os.pread(reader, 2 * RECORD_BYTES, 0)), f"round {number}: sendfile ended early"
            else:
                os.pwritev(writer, [b"END"], 0, os.RWF_APPEND)
                found = os.pread(reader, 2 * RECORD_BYTES, 0)
                assert found in (b"END", record + b"END"), f"round {number}: the append overwrote bytes"


def read_emptied_log(local: Path, _remote: Path) -> None:
    """Readers get lines or nothing while a log is emptied, as by logrotate's copytruncate."""
    local.touch()
    log, reader, rotator = (os.open(local, flags) for flags in (os.O_WRONLY | os.O_APPEND, os.O_RDONLY, os.O_WRONLY))
    zero_reads = FORK.Value("i", 0)

    def read() -> None:
        if 0 in os.pread(reader, 8192, 0):
            with zero_reads.get_lock():
                zero_reads.value += 1

    with repeating(0.0001, lambda: os.write(log, b"x" * 99 + b"\n"), read, read):
        for _ in rounds(60):
            time.sleep(0.02)
            os.ftruncate(rotator, 0)
    # ext4 has a window of microseconds too.
    assert zero_reads.value <= 2, f"{zero_reads.value} reads returned zeros"


def append_on_both(local: Path, remote: Path, file_flags: int, write_flags: int) -> None:
    def append(path: Path, letter: str) -> list[bytes]:
        records = [f"{number:04}".ljust(RECORD_BYTES - 1, letter).encode() + b"\n" for number in range(250)]
        with open(os.open(path, os.O_WRONLY), "wb", buffering=0) as file:
            fcntl.fcntl(file, fcntl.F_SETFL, file_flags)
            for record in records:
                assert os.pwritev(file.fileno(), [record], 0, write_flags) == RECORD_BYTES
                time.sleep(0.001)
        return records

    local.touch()
    with ThreadPoolExecutor() as pool:
        written = [record for records in pool.map(append, (local, remote), "ab") for record in records]
    found = local.read_bytes().splitlines(keepends=True)
    assert sorted(found) == sorted(written), f"{len(set(written) - set(found))} records are torn or lost"


def append_by_fcntl(local: Path, remote: Path) -> None:
    """fdopen(3) sets O_APPEND in this way."""
    append_on_both(local, remote, os.O_APPEND, 0)


def append_by_write_flag(local: Path, remote: Path) -> None:
    append_on_both(local, remote, 0, os.RWF_APPEND)


def failed_aio_write(local: Path, remote: Path) -> None:
    """The kernel's rollback of a failed write does not remove what another mount has added."""
    unreadable = LIBC.mmap(None, ctypes.c_size_t(PAGE), 0, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, ctypes.c_long(0))
    for number in range(5):
        name, added = f"{local.name}-{number}", b"b" * 8192
        here = os.open(local.with_name(name), os.O_RDWR | os.O_CREAT | os.O_DIRECT)
        there = os.open(remote.with_name(name), os.O_RDWR)
        os.write(there, added)
        assert aio_write(here, unreadable, PAGE, 1 << 20) < 0, "the write did not fail"
        os.fsync(there)
        assert os.pread(there, len(added), 0) == added, f"file {number} lost the other mount's bytes"


def write_at_outdated_end(local: Path, remote: Path) -> None:
    """An append replaces nothing. A plain write that looks like one fails once at most, and is not cut short."""
    theirs, own = b"b" * 3 * PAGE, b"c" * 2 * PAGE

    def grown(name: str, size: int, flags: int) -> tuple[int, Path]:
        path = local.with_suffix(f".{name}-{size}-{flags}")
        os.close(create(path, b"a" * size))
        fd = os.open(path, flags)
        os.pwrite(os.open(remote.with_name(path.name), os.O_WRONLY), theirs, size)
        return fd, path

    for flags, size in itertools.product((os.O_WRONLY, os.O_RDWR), (100, PAGE)):
        fd, path = grown("append", size, flags)
        assert os.pwritev(fd, [own], 0, os.RWF_APPEND) == len(own)
        assert path.read_bytes() == b"a" * size + theirs + own, f"{path.name}: the append replaced bytes"
        for offset in (size - 50, size):
            fd, path = grown(f"write{offset}", size, flags)
            # Python would repeat the call.
            arguments = (fd, own, ctypes.c_size_t(len(own)), ctypes.c_long(offset))
            written = LIBC.pwrite(*arguments)
            if written < 0 and ctypes.get_errno() == errno.EINTR and offset == size and "--hidden" in sys.argv:
                written = LIBC.pwrite(*arguments)
            assert written == len(own), f"{path.name}: the write returned {written}"
            assert path.read_bytes()[offset : offset + len(own)] == own


def write_without_append(local: Path, _remote: Path) -> None:
    """musl's pwrite(3) passes RWF_NOAPPEND, which needs Linux 6.9."""
    fd = create(local, b"----body", os.O_APPEND)
    os.pwritev(fd, [b"HEAD"], 0, RWF_NOAPPEND)
    assert os.pread(fd, 100, 0) == b"HEADbody"


def size_follows_other_mount(local: Path, remote: Path) -> None:
    """Calls that send no request know the size as soon as another mount's write has returned."""
    old, new = b"a" * 100, b"b" * 9000

    def grown(suffix: str) -> tuple[int, int]:
        fd = create(local.with_suffix(suffix), old)
        address = map_shared(fd, 1 << 20)
        os.pwrite(os.open(remote.with_suffix(suffix), os.O_WRONLY), new, len(old))
        return fd, address

    fd, _ = grown(".append")
    os.pwritev(fd, [b"c"], 0, os.RWF_APPEND)
    assert os.pread(fd, 20000, 0) == old + new + b"c", "the append overwrote bytes"
    fd, _ = grown(".send")
    assert os.sendfile(os.memfd_create("copy"), fd, 0, 20000) == len(old + new), "sendfile ended early"
    fd, address = grown(".store")
    ctypes.memmove(address + 150, b"STORE", 5)
    msync(address)
    assert os.pread(fd, 5, 150) == b"STORE", "the store is lost"
    _, address = grown(".load")
    assert ctypes.string_at(address + 9000, 1) == b"b"


def write_zeros_to_dirty_page(local: Path, _remote: Path) -> None:
    """No write fails with EINTR. The calls go through libc, because Python would repeat them."""
    record = b"begin" + bytes(200) + b"end"
    buffer, source = ctypes.create_string_buffer(record), os.memfd_create("record")
    os.pwrite(source, record, 0)
    ways: dict[str, Callable[[int], int]] = {
        "write": lambda fd: LIBC.write(fd, record, len(record)),
        "append": lambda fd: fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND) + LIBC.write(fd, record, len(record)),
        "sendfile": lambda fd: LIBC.sendfile(fd, source, None, ctypes.c_size_t(len(record))),
        "aio": lambda fd: aio_write(fd, ctypes.addressof(buffer), len(record), 100),
    }
    for name, write in ways.items():
        fd = create(local.with_suffix(f".{name}"), b"-" * 100)
        ctypes.memmove(map_shared(fd, PAGE), b"HEAD", 4)
        assert write(fd) == len(record), f"{name} failed"
        assert os.pread(fd, PAGE, 100) == record, f"{name} wrote wrong bytes"


TESTS: list[Test] = [
    store_during_copy,
    direct_read_into_mapping,
    write_during_truncating_open,
    read_emptied_log,
    append_by_fcntl,
    failed_aio_write,
    write_at_outdated_end,
]
NEED_VISIBLE_CALLERS: list[Test] = [append_by_write_flag]
if [int(part) for part in re.findall(r"\d+", os.uname().release)[:2]] >= [6, 9]:
    NEED_VISIBLE_CALLERS.append(write_without_append)
KERNEL_LIMITS: list[Test] = [size_follows_other_mount, write_zeros_to_dirty_page]


def main() -> None:
    local = Path(tempfile.mkdtemp(dir=sys.argv[1]))
    remote = Path(sys.argv[2], local.name)
    by_name = {test.__name__: test for test in TESTS + NEED_VISIBLE_CALLERS + KERNEL_LIMITS}
    named = [by_name[name] for name in sys.argv[3:] if name != "--hidden"]
    for test in named or (TESTS if "--hidden" in sys.argv else TESTS + NEED_VISIBLE_CALLERS):
        test(local / test.__name__, remote / test.__name__)
        print("ok", test.__name__, flush=True)
    print("all done")


main()

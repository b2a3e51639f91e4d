"""Writes that bypass the page cache stay coherent with reads and mappings.

Usage: page-cache.py MOUNT_A MOUNT_B [TEST...]
"""

import ctypes
import fcntl
import mmap
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

PAGE = mmap.PAGESIZE
RECORD = b"x" * 79 + b"\n"
SECONDS = 2
RECORDS_MIN = 30
FORK = multiprocessing.get_context("fork")

Reader = Callable[[Path, int, int], bytes]


def by_read(_path: Path, fd: int, offset: int) -> bytes:
    return os.pread(fd, 8192, offset)


def by_listing_and_read(path: Path, fd: int, offset: int) -> bytes:
    """READDIRPLUS and LOOKUP also give the kernel a file's size."""
    os.listdir(path.parent)
    return os.pread(fd, max(0, path.stat().st_size - offset), offset)


def by_mapping(_path: Path, fd: int, offset: int) -> bytes:
    with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as mapping:
        return mapping[offset:]


def follow(path: Path, read: Reader, fd: int) -> None:
    offset, data = 0, b""
    while not data.endswith(b"$"):
        data = read(path, fd, offset)
        assert 0 not in data, f"{read.__name__}: {data.count(0)} NULs after {offset}"
        offset += len(data)


def write_slowly(fd: int, source: int) -> None:
    """The fault on an uncached buffer gives readers time to refill pages before WRITE is sent."""
    os.posix_fadvise(source, 0, 0, os.POSIX_FADV_DONTNEED)
    with mmap.mmap(source, 0, prot=mmap.PROT_READ) as buffer:
        os.write(fd, buffer)


def write_with_followers(path: Path, open_flags: int, later_flags: int = 0) -> None:
    path.write_bytes(RECORD)
    source = os.open(path.with_suffix(".source"), os.O_RDWR | os.O_CREAT)
    os.write(source, RECORD)
    followers = [
        FORK.Process(target=follow, args=(path, read, os.open(path, os.O_RDONLY)), daemon=True)
        for read in (by_read, by_read, by_listing_and_read, by_mapping)
    ]
    for follower in followers:
        follower.start()
    fd = os.open(path, os.O_WRONLY | open_flags)
    fcntl.fcntl(fd, fcntl.F_SETFL, open_flags | later_flags)
    os.lseek(fd, 0, os.SEEK_END)
    records, end = 1, time.monotonic() + SECONDS
    while records < RECORDS_MIN or time.monotonic() < end:
        write_slowly(fd, source)
        os.write(fd, RECORD)
        records += 2
    os.write(fd, b"$")
    os.close(fd)
    for follower in followers:
        follower.join()
        assert follower.exitcode == 0, "a follower failed"
    assert path.read_bytes() == RECORD * records + b"$"


def follow_append(local: Path, _remote: Path) -> None:
    write_with_followers(local, os.O_APPEND)


def follow_direct(local: Path, _remote: Path) -> None:
    write_with_followers(local, os.O_DIRECT)


def follow_direct_by_fcntl(local: Path, _remote: Path) -> None:
    write_with_followers(local, 0, os.O_DIRECT)


def store_after_append(local: Path, remote: Path) -> None:
    for dirty in (False, True):
        local.write_bytes(b"head")
        with (
            local.open("r+b") as file,
            local.open("ab", buffering=0) as log,
            mmap.mmap(file.fileno(), 0) as mapping,
        ):
            assert mapping[:] == b"head"
            if dirty:
                mapping[1:2] = b"E"
            log.write(RECORD)
            os.fsync(log)
            mapping[:1] = b"H"
            mapping.flush()
        found = remote.read_bytes()
        assert found == (b"HEad" if dirty else b"Head") + RECORD, found


def store_during_appends(local: Path, remote: Path) -> None:
    local.write_bytes(b"\0")
    rounds = 40

    def count() -> None:
        with local.open("r+b") as file, mmap.mmap(file.fileno(), 1) as mapping:
            for _ in range(rounds):
                mapping[0] += 1
                time.sleep(0.002)

    counter = FORK.Process(target=count, daemon=True)
    counter.start()
    with local.open("ab", buffering=0) as log:
        for _ in range(rounds):
            log.write(RECORD)
            time.sleep(0.002)
    counter.join()
    assert remote.read_bytes() == bytes([rounds]) + RECORD * rounds


def store_around_direct_overwrite(local: Path, remote: Path) -> None:
    local.write_bytes(b"." * PAGE)
    fd = os.open(local, os.O_WRONLY | os.O_DIRECT)
    with local.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[:1] = b"a"
        os.pwrite(fd, b"d" * 512, 512)
        mapping[1:2] = b"b"
    os.close(fd)
    assert remote.read_bytes() == (b"ab".ljust(512, b".") + b"d" * 512).ljust(PAGE, b".")


def append_by_fcntl(local: Path, remote: Path) -> None:
    """The kernel caches such a write at the end it knows, which is out of date here."""
    with local.open("w+b", buffering=0) as file, remote.open("ab", buffering=0) as other:
        fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)
        other.write(b"b" * PAGE)
        file.write(b"a" * PAGE)
        assert os.pread(file.fileno(), 3 * PAGE, 0) == b"b" * PAGE + b"a" * PAGE


def append_by_write_flag(local: Path, remote: Path) -> None:
    with local.open("wb", buffering=0) as file, local.open("ab", buffering=0) as log:
        for _ in range(3):
            log.write(b"a")
            os.pwritev(file.fileno(), [b"b"], 0, os.RWF_APPEND)
    assert remote.read_bytes() == b"ababab"


def write_only_handle_caches_nothing(local: Path, _remote: Path) -> None:
    """Its requests then point at no page that the kernel could zero."""
    resident = ctypes.create_string_buffer(1)
    with local.open("wb", buffering=0) as writer, local.open("rb") as reader:
        writer.write(b"x" * PAGE)
        with mmap.mmap(reader.fileno(), PAGE, access=mmap.ACCESS_COPY) as mapping:
            writer.write(b"y" * PAGE)
            os.pwrite(writer.fileno(), b"z" * PAGE, 0)
            address = ctypes.byref(ctypes.c_char.from_buffer(mapping))
            assert ctypes.CDLL(None).mincore(address, ctypes.c_size_t(PAGE), resident) == 0
            del address
            assert not resident.raw[0] & 1
            assert mapping[:1] == b"z"


def write_back_forever(path: Path) -> None:
    while True:
        os.close(os.open(path, os.O_RDWR))


def extend_dirty_page(local: Path, remote: Path) -> None:
    """A write-back must not zero the bytes that a write adds to the same page."""
    expected = bytearray(RECORD)
    local.write_bytes(expected)
    fd, source = os.open(local, os.O_RDWR), os.memfd_create("source")
    closer = FORK.Process(target=write_back_forever, args=(local,), daemon=True)
    closer.start()
    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_void_p
    # Python's own mappings cannot be longer than the file.
    mapping = libc.mmap(None, ctypes.c_size_t(1 << 30), 3, mmap.MAP_SHARED, fd, ctypes.c_long(0))
    turn, end = 0, time.monotonic() + 2 * SECONDS
    while turn < RECORDS_MIN or time.monotonic() < end:
        turn, size = turn + 1, len(expected)
        record = bytes(100) if turn % 7 == 0 else RECORD
        os.pwrite(source, record, 0)
        os.lseek(fd, size, os.SEEK_SET)
        expected[-1] = ord("s")
        ctypes.memset(mapping + size - 1, expected[-1], 1)
        if turn % 4 == 0:
            written = os.write(fd, record)
        elif turn % 4 == 1:
            written = os.pwrite(fd, record, size)
        elif turn % 4 == 2:
            written = os.writev(fd, [record[:30], record[30:]])
        else:
            written = os.sendfile(fd, source, 0, len(record))
        assert written == len(record)
        assert os.pread(fd, len(record), size) == record, f"turn {turn}: wrong cached bytes"
        expected += record
    closer.kill()
    closer.join()
    libc.munmap(ctypes.c_void_p(mapping), ctypes.c_size_t(1 << 30))
    os.close(fd)
    assert remote.read_bytes() == expected


def main() -> None:
    local = Path(tempfile.mkdtemp(dir=sys.argv[1]))
    remote = Path(sys.argv[2], local.name)
    tests: list[Callable[[Path, Path], None]] = [
        store_after_append,
        store_during_appends,
        store_around_direct_overwrite,
        extend_dirty_page,
        append_by_fcntl,
        append_by_write_flag,
        write_only_handle_caches_nothing,
        follow_append,
        follow_direct,
        follow_direct_by_fcntl,
    ]
    by_name = {test.__name__: test for test in tests}
    for name in sys.argv[3:] or by_name:
        by_name[name](local / name, remote / name)
        print("ok", name, flush=True)
    print("all done")


main()

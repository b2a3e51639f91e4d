"""Checks copy_file_range(2). Arguments: two mounts, a 12 MiB volume, the first mount's PID."""

import errno
import mmap
import os
import sys
from pathlib import Path

MIB = 1 << 20
ONE, TWO, SMALL = map(Path, sys.argv[1:4])
DATA = os.urandom(8 * MIB + 123)


def create(path: Path, content: bytes = b"") -> int:
    path.write_bytes(content)
    return os.open(path, os.O_RDWR)


def traffic() -> int:
    """The bytes that the mount has read and written, /dev/fuse included."""
    lines = Path(f"/proc/{sys.argv[4]}/io").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines[:2])


def expect(name: str, content: bytes) -> None:
    for mount in (ONE, TWO):
        assert (mount / name).read_bytes() == content, mount / name


def whole_file(source: int) -> int:
    target = create(ONE / "whole")
    os.fsync(source)
    before = traffic()
    assert os.copy_file_range(source, target, 1 << 40, 0, 0) == len(DATA)
    os.fsync(target)
    moved = traffic() - before
    assert moved < MIB // 4, f"{moved} bytes passed through the mount"
    expect("whole", DATA)
    return moved


def cached_and_mapped_pages() -> None:
    source, target = (
        create(ONE / "mapped", DATA),
        create(ONE / "cached", b"x" * 3 * MIB),
    )
    expect("cached", b"x" * 3 * MIB)
    with mmap.mmap(source, 0) as before, mmap.mmap(target, 0) as after:
        before[7:10], after[:9] = b"new", b"123456789"
        assert os.copy_file_range(source, target, 2 * MIB, 7, 5) == 2 * MIB
        content = b"12345new" + DATA[10 : 2 * MIB + 7] + b"x" * (MIB - 5)
        assert after[:] == content
    expect("cached", content)


def holes_within_one_file() -> None:
    """An unaligned copy would pass through the mount if the file were open for both reading and writing."""
    (ONE / "sparse").write_bytes(DATA[:MIB])
    source, file = os.open(ONE / "sparse", os.O_RDONLY), os.open(ONE / "sparse", os.O_WRONLY)
    os.pwrite(file, b"end", 5 * MIB)
    size = 5 * MIB + 3
    assert os.copy_file_range(source, file, size, 0, size) == size
    assert os.fstat(file).st_blocks * 512 < 3 * MIB
    expect("sparse", (DATA[:MIB] + bytes(4 * MIB) + b"end") * 2)


def small_range(source: int) -> None:
    assert os.copy_file_range(source, create(ONE / "short"), 5000, 1, 0) == 5000
    expect("short", DATA[1:5001])


def set_id_bits(source: int) -> None:
    for user, mode in ((0, 0o6777), (1000, 0o777)):
        target = create(ONE / "program")
        os.fchmod(target, 0o6777)
        os.seteuid(user)
        os.copy_file_range(source, target, MIB, 0, 0)
        os.seteuid(0)
        for mount in (ONE, TWO):
            assert (mount / "program").stat().st_mode & 0o7777 == mode, (mount, user)


def quota() -> None:
    source, target = create(SMALL / "source", DATA), create(SMALL / "target")
    try:
        os.copy_file_range(source, target, len(DATA))
    except OSError as error:
        if error.errno != errno.EDQUOT:
            raise
    else:
        raise AssertionError("the copy exceeded the quota")
    assert os.fstat(target).st_size == 0
    os.ftruncate(target, MIB)
    assert os.read(target, MIB) == bytes(MIB), "refused data has appeared"


def main() -> None:
    source = create(ONE / "source", DATA)
    small_range(source)
    print(whole_file(source))
    cached_and_mapped_pages()
    holes_within_one_file()
    set_id_bits(source)
    quota()


main()

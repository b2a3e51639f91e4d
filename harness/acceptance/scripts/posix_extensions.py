"""Compares ACLs, O_TMPFILE, whiteouts, file handles, st_blocks and set-id bits with ext4.

Usage: posix_extensions.py MOUNT_A MOUNT_B LOCAL
Each scenario runs on the two mounts and in the directory LOCAL, and must observe the same.
"""

import ctypes
import errno
import itertools
import mmap
import os
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

LIBC = ctypes.CDLL(None, use_errno=True)
AT_FDCWD, AT_SYMLINK_FOLLOW = -100, 0x400
NOREPLACE, EXCHANGE, WHITEOUT = 1, 2, 4
KEEP_SIZE, PUNCH, ZERO = 1, 3, 16
USER, STRANGER, GROUP = 1234, 1235, 4321
MIB = 1 << 20
CAPABILITY = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)
Observations = Iterator[object]


def outcome(result: int) -> str:
    return "ok" if result >= 0 else errno.errorcode[ctypes.get_errno()]


def as_user(uid: int, path: Path, action: Callable[[Path], object], groups: tuple[int, ...] = ()) -> str:
    pid = os.fork()
    if pid == 0:
        try:
            os.chdir(path.parent)
            os.setgroups(groups)
            os.setgid(uid)
            os.setuid(uid)
            action(Path(path.name))
        except OSError as error:
            os._exit(error.errno or 255)
        os._exit(0)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return errno.errorcode[code] if code else "ok"


def describe(path: Path) -> object:
    found = path.lstat()
    names = sorted(os.listxattr(path, follow_symlinks=False))
    xattrs = {name: os.getxattr(path, name).hex() for name in names if name != "security.selinux"}
    return path.name, oct(found.st_mode), found.st_uid, found.st_gid, found.st_nlink, found.st_rdev, xattrs


def setfacl(arguments: str, path: Path) -> None:
    subprocess.run(["setfacl", *arguments.split(), path], check=True)


def link(fd: int, path: Path) -> str:
    return outcome(LIBC.linkat(AT_FDCWD, b"/proc/self/fd/%d" % fd, AT_FDCWD, bytes(path), AT_SYMLINK_FOLLOW))


def fallocate(fd: int, mode: int, offset: int, length: int) -> str:
    return outcome(LIBC.fallocate(fd, mode, ctypes.c_int64(offset), ctypes.c_int64(length)))


def acls(a: Path, b: Path) -> Observations:
    (a / "f").touch(0o600)
    for change in (f"-m u:{USER}:r", 0o600, 0o664, f"-m u:{USER}:-", f"-m g:{STRANGER}:rw", "-m m::x", "-b"):
        if isinstance(change, int):
            (a / "f").chmod(change)
        else:
            setfacl(change, a / "f")
        for path in (b / "f", a / "f"):
            yield change, [as_user(uid, path, Path.read_bytes) for uid in (USER, STRANGER)], describe(path)
    yield as_user(USER, b / "f", lambda path: os.removexattr(path, "system.posix_acl_access"))
    for number, default in enumerate(("-dm o::rwx", f"-dm u:{USER}:rwx,o::-", "-k")):
        setfacl(default, a)
        (b / f"file{number}").touch()
        (b / f"dir{number}/below").mkdir(parents=True)
        (b / f"link{number}").symlink_to("f")
        os.mkfifo(b / f"fifo{number}", 0o662)
    yield from map(describe, sorted(a.rglob("*")))


def temporary_files(a: Path, b: Path) -> Observations:
    for name, flags in (("plain", 0), ("exclusive", os.O_EXCL), ("inherits", 0)):
        (a / name).mkdir()
        before = a.stat().st_mtime_ns
        fd = os.open(a, os.O_TMPFILE | os.O_RDWR | flags, 0o666)
        os.write(fd, b"x" * 10_000)
        yield sorted(os.listdir(b)), os.fstat(fd).st_nlink, b.stat().st_mtime_ns == before
        yield link(fd, a / name), link(fd, a / name / "f"), os.fstat(fd).st_nlink
        for path in (b / name).iterdir():
            yield describe(path), path.read_bytes().count(b"x")
            path.unlink()
        yield link(fd, a / "again"), os.pread(fd, 3, 0)
        os.close(fd)
        setfacl(f"-dm u:{USER}:rw", b)


def whiteouts(a: Path, b: Path) -> Observations:
    (a / "to").mkdir()
    (a / "dir").mkdir()
    for name in "fgh":
        (a / name).touch()
    for old, new, flags in (("f", "f", 0), ("g", "f", NOREPLACE), ("g", "f", EXCHANGE), ("dir", "dir", 0), ("h", "f", 0)):
        yield outcome(LIBC.renameat2(AT_FDCWD, bytes(a / old), AT_FDCWD, bytes(a / "to" / new), WHITEOUT | flags))
        yield describe(a / old), [describe(path) for path in sorted(b.rglob("*"))]


def file_handles(a: Path, b: Path) -> Observations:
    (a / "x/y/z").mkdir(parents=True)
    (a / "x/file").write_text("content")
    (a / "cached").touch()
    (b / "cached").stat()
    mount = os.open(b, os.O_RDONLY)
    for name, remove in (("x/file", Path.unlink), ("x/y/z", Path.rmdir), ("cached", Path.unlink)):
        handle = ctypes.create_string_buffer(struct.pack("I", 128), 136)
        yield outcome(LIBC.name_to_handle_at(AT_FDCWD, bytes(a / name), handle, ctypes.byref(ctypes.c_int()), 0))
        moved = (a / name).rename(a / f"{name}.moved")
        fd = LIBC.open_by_handle_at(mount, handle, os.O_RDONLY)
        yield name, outcome(fd)
        yield Path(f"/proc/self/fd/{fd}").readlink().relative_to(b) if moved.is_dir() else os.read(fd, 9)
        os.close(fd)
        remove(moved)
        yield name, outcome(LIBC.open_by_handle_at(mount, handle, os.O_RDONLY))
    os.close(mount)


def block_counts(a: Path, b: Path) -> Observations:
    fd = os.open(a / "f", os.O_RDWR | os.O_CREAT)
    # At most four extents at a time: ext4 counts an index block for more.
    steps: list[Callable[[], object]] = [
        partial(os.ftruncate, fd, 100 * MIB),
        partial(os.pwrite, fd, b"xx", 5 * MIB - 1),
        partial(os.pwrite, fd, b"x", 5 * MIB + 100_000),
        partial(os.pwrite, fd, b"y", 5 * MIB),
        partial(os.ftruncate, fd, 5 * MIB + 1),
        partial(os.ftruncate, fd, 0),
        partial(os.pwrite, fd, b"x" * 4000, 0),
        partial(os.ftruncate, fd, MIB),
        partial(fallocate, fd, PUNCH, 0, MIB),
        partial(fallocate, fd, 0, 0, 3 * MIB),
        partial(fallocate, fd, PUNCH, 5000, 2 * MIB),
        partial(os.ftruncate, fd, 0),
        partial(fallocate, fd, KEEP_SIZE, 0, 50_000),
        partial(fallocate, fd, ZERO, MIB, 5000),
    ]
    for number, step in enumerate(steps):
        result = step()
        os.fsync(fd)
        yield number, result, (b / "f").stat().st_blocks, os.fstat(fd).st_blocks
    os.close(fd)


def with_file(flags: int, action: Callable[[int], object], path: Path) -> None:
    fd = os.open(path, os.O_RDWR | flags)
    action(fd)
    os.close(fd)


def store(fd: int) -> None:
    with mmap.mmap(fd, 1) as mapping:
        mapping[0] = 1
        mapping.flush()


MODIFICATIONS: dict[str, Callable[[Path], object]] = {
    "write": partial(with_file, 0, lambda fd: os.write(fd, b"x")),
    "append": partial(with_file, os.O_APPEND, lambda fd: os.write(fd, b"x")),
    "O_TRUNC": partial(with_file, os.O_TRUNC, os.fstat),
    "fallocate": partial(with_file, 0, lambda fd: fallocate(fd, 0, 0, 100)),
    "truncate": lambda path: os.truncate(path, 1),
    "chgrp": lambda path: os.chown(path, -1, USER),
    "chown-nothing": lambda path: os.chown(path, -1, -1),
    "setfacl": partial(setfacl, f"-m u:{STRANGER}:r"),
}


def set_id_bits(a: Path, b: Path) -> Observations:
    (a / "f").touch()
    callers = [(0, (), 0o6777), (USER, (), 0o6777), (USER, (), 0o6766), (USER, (GROUP,), 0o6766)]
    actions: dict[str, Callable[[Path], object]] = {**MODIFICATIONS, "mmap": partial(with_file, 0, store)}
    for (name, action), (uid, groups, mode) in itertools.product(actions.items(), callers):
        os.chown(b / "f", USER, GROUP)
        os.removexattr(b / "f", "system.posix_acl_access")
        (b / "f").chmod(mode)
        yield name, uid, groups, oct(mode), as_user(uid, a / "f", action, groups), describe(a / "f"), describe(b / "f")
    yield as_user(STRANGER, a / "f", MODIFICATIONS["chown-nothing"]), describe(b / "f")


def capabilities(a: Path, b: Path) -> Observations:
    for name, action in MODIFICATIONS.items():
        (a / name).write_text("content")
        (a / name).chmod(0o4755)
        os.setxattr(b / name, "security.capability", CAPABILITY)
        yield describe(a / name)
        action(a / name)
        yield describe(a / name), describe(b / name)


def used(path: Path) -> int:
    found = os.statvfs(path)
    return (found.f_blocks - found.f_bfree) * found.f_frsize


def check_df(a: Path) -> None:
    """Small files, which are stored with their inodes, count as used space."""
    before, deadline = used(a), time.monotonic() + 60
    for number in range(100):
        (a / str(number)).write_bytes(b"x" * 4000)
    while used(a) - before < 300_000:
        if time.monotonic() > deadline:
            sys.exit(f"df counts {used(a) - before} bytes for 400,000 in small files")
        time.sleep(0.2)


def main() -> None:
    os.umask(0o027)
    mount_a, mount_b, local = (Path(path).resolve() for path in sys.argv[1:4])
    check_df(Path(tempfile.mkdtemp(dir=mount_a)))
    compared, differences = 0, []
    for scenario in (acls, temporary_files, whiteouts, file_handles, block_counts, set_id_bits, capabilities):
        a, reference = (Path(tempfile.mkdtemp(dir=parent)) for parent in (mount_a, local))
        for directory in (a, reference):
            directory.chmod(0o755)
        for found, expected in zip(scenario(a, mount_b / a.name), scenario(reference, reference), strict=True):
            compared += 1
            if found != expected:
                differences.append(scenario.__name__)
                print(f"{scenario.__name__}:\n  PolyFS {found}\n  ext4   {expected}", file=sys.stderr)
    if differences:
        sys.exit(f"{len(differences)} of {compared} observations differ from ext4")
    print(compared)


main()

"""Uses `.snapshots` on real mounts. Arguments: the binary, the waypoint and the secret's file."""

import errno
import fcntl
import json
import mmap
import os
import re
import signal
import stat
import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from testkit.checks import Poller, errno_of, fails
from testkit.commands import capture, run
from testkit.processes import WORKER, command_lines, name_of

BINARY, WAYPOINT, SECRET = sys.argv[1:]
BIG = os.urandom(5 << 20)
LIVE = Path("live")
SNAPSHOTS = LIVE / ".snapshots"
ONE = SNAPSHOTS / "one"
mounted: list[str] = []
until = Poller(60, 0.05)


def polyfs(line: str) -> str:
    credential = [] if "--token-file" in line else ["--secret-file", SECRET]
    return run(BINARY, *line.split(), "--waypoint", WAYPOINT, *credential)


def mount(point: str, flags: str) -> Path:
    Path(point).mkdir()
    polyfs(f"mount {Path(point).absolute()} {flags} --daemon --log-file {point}.log")
    mounted.append(point)
    return Path(point, ".snapshots")


def tree(top: Path) -> list[str]:
    return sorted(run("find", top, "-printf", "%P %y %m %U %n %s %T@ %l\n").splitlines())


def undelete() -> None:
    (LIVE / "dir/many").mkdir(parents=True)
    for index in range(300):
        (LIVE / f"dir/many/{index}").touch()
    (LIVE / "big").write_bytes(BIG)
    for name, mode in [("dir/small", 0o644), ("private", 0o600), ("shared", 0o600)]:
        (LIVE / name).write_text(name)
        (LIVE / name).chmod(mode)
    reader = [(0x01, 6, -1), (0x02, 4, 1234), (0x04, 0, -1), (0x10, 4, -1), (0x20, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in reader)
    os.setxattr(LIVE / "shared", "system.posix_acl_access", acl)
    os.setxattr(LIVE / "big", "user.colour", b"red")
    os.link(LIVE / "dir/small", LIVE / "hard")
    os.symlink("dir/small", LIVE / "soft")
    run("cp", "/bin/echo", LIVE / "echo")
    run("install", "-m4755", "/bin/true", LIVE / "setuid")
    run(BINARY, "sync", LIVE)
    fails(errno.ENOENT, os.stat, SNAPSHOTS)
    polyfs("snapshot create db@one")
    original = tree(LIVE)
    assert not any(".snapshots" in line for line in original)

    (LIVE / "big").unlink()
    (LIVE / "dir/small").write_text("overwritten")
    (LIVE / "private").chmod(0o644)
    assert os.listdir(SNAPSHOTS) == ["one"]
    assert tree(ONE) == original, set(tree(ONE)) ^ set(original)
    run("ls", "-la", SNAPSHOTS, ONE)
    run("cp", "-a", ONE / "big", ONE / "hard", LIVE)
    assert (LIVE / "big").read_bytes() == BIG
    assert os.getxattr(LIVE / "big", "user.colour") == b"red"
    assert (LIVE / "hard").read_text() == (ONE / "soft").read_text() == "dir/small"
    assert (ONE / "hard").samefile(ONE / "dir/small")
    assert run("cat", ONE / "shared", user=1234, group=1234) == "shared"
    assert "Permission denied" in run("sh", "-c", f"! LC_ALL=C cat {ONE}/private 2>&1", user=1234, group=1234)
    Path("bound").mkdir()
    container = "mount --bind live bound && cat bound/.snapshots/one/hard"
    assert run("unshare", "-mpf", "sh", "-c", container) == "dir/small"


def system_calls() -> None:
    big = ONE / "big"
    for new in [SNAPSHOTS / "new", ONE / "new"]:
        fails(errno.ENOENT, os.stat, new)
        fails(errno.EROFS, os.mkdir, new)
        fails(errno.EROFS, os.mkfifo, new)
        fails(errno.EROFS, os.open, new, os.O_CREAT)
        fails(errno.EROFS, os.open, new.parent, os.O_TMPFILE | os.O_RDWR)
        fails(errno.EROFS, os.symlink, LIVE / "big", new)
        fails(errno.EROFS, os.link, LIVE / "big", new)
        fails(errno.EROFS, os.rename, LIVE / "big", new)
    for path in [SNAPSHOTS, ONE, big]:
        fails(errno.EROFS, os.chmod, path, 0o777)
        fails(errno.EROFS, os.utime, path)
        fails(errno.EROFS, os.setxattr, path, "user.colour", b"blue")
        fails(errno.EROFS, os.removexattr, path, "user.colour")
        fails(errno.ENODATA, os.getxattr, path, "user.missing")
        assert os.statvfs(path).f_blocks > 0
    for flags in [os.O_WRONLY, os.O_RDWR, os.O_TRUNC]:
        fails(errno.EROFS, os.open, big, flags)
    fails(errno.EROFS, os.truncate, big, 0)
    fails(errno.EROFS, os.unlink, big)
    fails(errno.EROFS, os.rmdir, ONE)
    fails(errno.EROFS, os.rename, big, LIVE / "new")
    fails(errno.EXDEV, os.link, big, LIVE / "new")
    fails(errno.ENOENT, os.stat, ONE / ".snapshots")
    fails(errno.ENOENT, os.stat, LIVE / "dir/.snapshots")
    assert run(ONE / "echo", "runs") == "runs\n"
    fails(errno.EACCES, run, ONE / "setuid")
    with big.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
        assert mapping[:] == BIG
        assert os.lseek(file.fileno(), 0, os.SEEK_HOLE) == len(BIG)
        fcntl.flock(file, fcntl.LOCK_EX)
        fcntl.lockf(file, fcntl.LOCK_SH)
        os.fsync(file)


def real_entry() -> None:
    run("mkdir", f"{SNAPSHOTS}/")
    SNAPSHOTS.rmdir()
    for create in ["mkdir", "touch", "mkfifo", "ln -sT big", "ln -T live/big", "mkdir live/t; mv -T live/t"]:
        assert ONE.is_dir(), create
        run("sh", "-c", f"{create} {SNAPSHOTS}")
        assert ".snapshots" in os.listdir(LIVE), create
        assert not ONE.exists(), create
        run("rm", "-r", SNAPSHOTS)


def subdirectories_and_tokens() -> None:
    (LIVE / "later").mkdir()
    (LIVE / "later/file").write_bytes(BIG[:100_000])
    polyfs("snapshot create db@two")
    polyfs("snapshot create default@foreign")
    Path("token").touch(0o600)
    Path("token").write_text(polyfs("token create db --read-only"))
    part = mount("part", "--token-file token --read-only --subdir later")
    assert os.listdir(part) == ["two"]
    assert os.listdir(part / "two") == ["file"]
    assert (part / "two/file").read_bytes() == BIG[:100_000]
    fails(errno.ENOENT, os.stat, part / "one")
    fails(errno.ENOENT, os.stat, part / "foreign")
    fails(errno.ENOENT, os.stat, mount("frozen", "--volume db@two"))


def backups_stay_hidden() -> None:
    Path("passphrase").write_text("open sesame")
    polyfs("backup create db repository --passphrase-file passphrase")
    names = [it["name"] for it in json.loads(polyfs("snapshot list db --json"))]
    assert names[:2] == ["one", "two"] and names[2].startswith("backup-"), names
    assert os.listdir(SNAPSHOTS) == ["one", "two"]
    fails(errno.ENOENT, os.stat, SNAPSHOTS / names[2])
    assert (mount("guest", "--token-file token --volume db@two").parent / "later").is_dir()
    Path("spy").mkdir()
    words = f"mount spy --token-file token --volume db@{names[2]} --daemon --waypoint {WAYPOINT}"
    refused = capture(BINARY, *words.split())
    assert refused.returncode != 0 and names[2] in refused.stderr, refused
    polyfs(f"volume export db@{names[2]} restored --path dir/small")
    assert run("find", "restored", "-type", "f") == "restored/dir/small\n"
    assert Path("restored/dir/small").read_text() == "overwritten"


def worker() -> int | None:
    return next((pid for pid, words in command_lines() if str(LIVE.absolute()) in words and name_of(pid) == WORKER), None)


def crash() -> None:
    old = worker()
    assert old is not None
    os.kill(old, signal.SIGKILL)
    until("a new worker", lambda: worker() not in (None, old))


def while_in_use(disturb: Callable[[], object]) -> None:
    file, directory = os.open(SNAPSHOTS / "two/big", os.O_DIRECT), os.open(SNAPSHOTS / "two/dir", os.O_RDONLY)
    number = os.fstat(file).st_ino
    disturb()
    assert os.pread(file, 4096, 8192) == BIG[8192:12288]
    assert sorted(os.listdir(directory)) == ["many", "small"]
    assert (SNAPSHOTS / "two/big").stat().st_ino == number
    os.close(file)
    os.close(directory)


def removal_and_option() -> None:
    removed, hidden = (os.open(SNAPSHOTS / name / "big", os.O_DIRECT) for name in ["one", "two"])
    polyfs("snapshot remove db@one")
    assert os.listdir(SNAPSHOTS) == ["two"]
    fails(errno.ENOENT, os.stat, ONE / "big")
    polyfs("snapshot create db@one")
    assert (ONE / "later").is_dir()
    until("a stale file", lambda: errno_of(os.pread, removed, 4096, 0) == errno.ESTALE)
    polyfs("volume set db --snapshot-dir off")
    fails(errno.ENOENT, os.stat, ONE)
    until("hidden snapshots", lambda: not SNAPSHOTS.exists() and errno_of(os.pread, hidden, 4096, 0) == errno.ESTALE)
    os.close(removed)
    os.close(hidden)
    polyfs("volume set db --snapshot-dir")
    polyfs("volume create secret")
    polyfs("volume clone secret inherited")
    polyfs("volume clone secret chosen --snapshot-dir")
    shown = [it["name"] for it in json.loads(polyfs("volume list --json")) if it["snapshot_dir"]]
    assert shown == ["chosen", "db"], shown


def web_server() -> None:
    def may_read(path: Path) -> bool:
        return run("sh", "-c", f"cat {path} || true", user=33, group=33) == "hidden"

    polyfs("volume create www --uid 33 --gid 33 --snapshot-dir root")
    snapshots = mount("www", "--volume www")
    Path("www/key").write_text("hidden")
    os.mknod("www/null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    polyfs("snapshot schedule www yearly:2")
    until("a scheduled snapshot", snapshots.exists)
    taken = next(snapshots.iterdir())
    assert re.fullmatch(r"auto-365d-\d{8}T\d{6}Z-[0-9a-f]{16}", taken.name), taken
    assert not may_read(taken / "key")
    polyfs("volume set www --snapshot-dir on")
    until("access", lambda: may_read(taken / "key"))
    polyfs("volume set www --snapshot-dir root")
    until("a refusal", lambda: not may_read(taken / "key"))
    # Root's read fills the kernel's caches.
    assert (taken / "key").read_text() == "hidden"
    assert not may_read(taken / "key")
    assert Path("www/null").read_bytes() == b""
    fails(errno.ENXIO, os.open, taken / "null", os.O_RDONLY)
    run("ls", "-l", taken)
    fails(errno.ENXIO, os.open, taken / "null", os.O_WRONLY)
    clone = json.loads(polyfs("volume clone www staging --json"))["volume"]
    assert clone["snapshot_dir"] and clone["snapshot_dir_access"] == "root", clone


def unmount_closes_sessions() -> None:
    polyfs("snapshot create chosen@empty")
    assert os.listdir(mount("chosen", "--volume chosen") / "empty") == []
    run(BINARY, "umount", mounted.pop())
    polyfs("volume remove chosen")


try:
    polyfs("volume create db --metadata deferred --snapshot-dir")
    mount("live", "--volume db")
    undelete()
    system_calls()
    real_entry()
    subdirectories_and_tokens()
    backups_stay_hidden()
    removal_and_option()
    web_server()
    unmount_closes_sessions()
    while_in_use(lambda: run(BINARY, "reload", LIVE))
    while_in_use(crash)
finally:
    for mount_point in mounted:
        subprocess.run([BINARY, "umount", "--lazy", mount_point], check=False)

"""Tests `polyfs mount --cache-dir`: disk_cache.py small|large BINARY.

Runs in an empty directory, as the first process of new PID, mount and network
namespaces. Caching mounts run in a further network namespace, behind a veth pair.
"""

import os
import shutil
import subprocess
import time
import zlib
from functools import partial
from pathlib import Path
from sys import argv

from testkit import commands
from testkit.checks import passed
from testkit.commands import Process, Program, isolate, sh, start
from testkit.processes import crash, worker

CASE, BINARY = argv[1:3]
MIB = 1 << 20
CLUSTER = "--waypoint 10.9.0.1"
NETWORK_SHARE_MAX = 0.02
checksums: dict[str, int] = {}
REMOTE = start("unshare", "--net", "sh", "-c", "echo; exec sleep infinity").pid
ENTER = f"nsenter -n -t {REMOTE}"
polyfs = Program(BINARY, 90)
stop = partial(commands.stop, limit=90)


def mount(flags: str = "--cache-dir cache", point: str = "m") -> Process:
    words = f"mount {point} {CLUSTER} --wait 90 {flags}"
    return start(*ENTER.split(), BINARY, *words.split(), log=None)


def received_bytes() -> int:
    return int(Path(f"/proc/{REMOTE}/net/dev").read_text().split("far:")[1].split()[0])


def checksum(path: Path) -> int:
    """Reads past the kernel's page cache."""
    value = 0
    with path.open("rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        while block := file.read(MIB):
            value = zlib.crc32(block, value)
    return value


def create(name: str, size: int) -> None:
    checksums[name] = 0
    with Path("w", name).open("wb") as file:
        for offset in range(0, size, MIB):
            block = os.urandom(min(MIB, size - offset))
            checksums[name] = zlib.crc32(block, checksums[name])
            file.write(block)


def overwrite(name: str) -> None:
    """Changes a file through the other mount, keeping its size and mtime."""
    path = Path("w", name)
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(before.st_size // 2)
        file.write(os.urandom(100))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    old, checksums[name] = checksums[name], checksum(path)
    assert checksums[name] != old


def read_all(point: str = "m") -> float:
    """Verifies all files. Returns the bytes received per byte read."""
    before, paths = received_bytes(), list(Path(point).iterdir())
    assert {path.name: checksum(path) for path in paths} == checksums
    return (received_bytes() - before) / sum(path.stat().st_size for path in paths)


def expect_hits(what: str, point: str = "m") -> None:
    share = read_all(point)
    assert share < NETWORK_SHARE_MAX, f"{what}: {share:.2%} came from the network"
    passed(what)


def remount() -> None:
    keeper, began = mount(), time.monotonic()
    assert read_all() > 1
    cold = time.monotonic() - began
    stop(keeper)
    keeper, began = mount(), time.monotonic()
    share, warm = read_all(), time.monotonic() - began
    assert share < NETWORK_SHARE_MAX, f"{share:.2%} came from the network"
    overwrite("big")
    read_all()
    stop(keeper)
    overwrite("big")
    keeper = mount()
    read_all()
    stop(keeper)
    print(f"result {share * 100:.3f} first read {cold:.1f} s, reread {warm:.1f} s")


def new_workers() -> None:
    keeper = mount()
    crash(worker(keeper.pid))
    expect_hits("a worker crash")
    subprocess.check_call([*ENTER.split(), BINARY, "reload", "m"])
    expect_hits("an upgrade")
    Path("config").write_text('cache-dir = "cache"\ncache-size = "1 GB"\n')
    second = mount("--config config", "second")
    expect_hits("a shared directory", "second")
    stop(second)
    stop(keeper)


def damage() -> None:
    assert not sh("find cache/polyfs-cache-* -perm /077")
    for path in Path("cache").rglob("*.chunk"):
        path.write_bytes(os.urandom(path.stat().st_size))
    keeper = mount()
    assert read_all() > 1
    shutil.rmtree("cache", ignore_errors=True)
    read_all()
    stop(keeper)
    assert any(Path("cache").rglob("*.chunk"))
    passed("a damaged or deleted cache")


def full_disk() -> None:
    sh("mount -t tmpfs -o size=4m none tiny; fallocate -l 4m tiny/foreign")
    keeper = mount("--cache-dir tiny")
    read_all()
    os.truncate("tiny/foreign", MIB)
    read_all()
    stop(keeper)
    assert any(Path("tiny").rglob("*.chunk")) and shutil.disk_usage("tiny").free > 0
    assert Path("tiny/foreign").stat().st_size == MIB
    passed("a full disk")


def bad_flags() -> None:
    os.symlink("m", "link")
    for flags, code, message in [
        ("--cache-dir m", 1, "inside the mount point"),
        ("--cache-dir link/a/b", 1, "inside the mount point"),
        ("--cache-dir w/cache", 1, "inside the PolyFS mount"),
        ("--cache-dir config", 1, "Not a directory"),
        ("--cache-size 1G", 2, "--cache-dir"),
        ("--cache-dir cache --cache-size 10", 2, "64MiB"),
    ]:
        polyfs(f"mount m {CLUSTER} {flags}", code, message)
    assert not os.listdir("m")
    passed("bad flags")


def size_limit() -> None:
    keeper = mount("--cache-dir cache --cache-size 100MiB")
    read_all()
    stop(keeper)
    used = int(sh("du -sB1 cache").split()[0])
    assert 50 * MIB < used < 101 * MIB, used
    passed("a lower size limit")


isolate()
sh(f"""mkdir w m second tiny cache
ip link add near type veth peer name far netns {REMOTE}
ip address add 10.9.0.1/24 dev near; ip link set near up
{ENTER} ip address add 10.9.0.2/24 dev far; {ENTER} ip link set far up""")
for server in [
    "waypoint --listen 10.9.0.1",
    f"node --data node --listen 10.9.0.1 {CLUSTER}",
    f"mount w {CLUSTER} --wait 90",
]:
    polyfs.start(server, log=None)
create("big", (1024 if CASE == "large" else 12) * MIB + 123)
for number in range(20):
    create(f"small{number}", 5000 + number * 10_000)
subprocess.check_call([BINARY, "sync", "w"])
if CASE == "large":
    tests = [remount, size_limit]
else:
    # A disk that other tests keep busy would turn hits into misses.
    sh("mount -t tmpfs none cache")
    tests = [remount, new_workers, damage, full_disk, bad_flags]
for test in tests:
    test()

"""Tests live copies and renames: volume_copies.py BINARY TOOLS CASE [FILES MEGABYTES].

It runs as testkit/cluster.py describes.
"""

import contextlib
import hashlib
import json
import os
import random
import shutil
import signal
import stat
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from backups import EVERY_KIND, KEY, MIB, overwrite, snapshots, volumes
from testkit.checks import passed
from testkit.cluster import BINARY, SIZES, Cluster, main, run
from testkit.commands import Process, sh
from testkit.trees import Tree

SEED = int(os.environ.get("POLYFS_SEED", random.randrange(1 << 32)))
PASS = ["snapshot taken", "pass begun", "tree written", "pass recorded", "base removed"]
LAST = ["registered", "pass begun", "tree written", "marker removed", "session closed"]
OUTAGE_SECONDS_MAX = 10


@dataclass(eq=False)
class Pages:
    """The space of a file. Zeros that were once stored in the inode may take a page."""

    count: int
    begins_with_zeros: bool

    def __eq__(self, other: object) -> bool:
        tolerance = int(self.begins_with_zeros)
        return isinstance(other, Pages) and abs(self.count - other.count) <= tolerance


def describe(root: Path) -> dict[str, Any]:
    """All that a copy keeps. An inode is known by its first name."""
    found: dict[str, Any] = {}
    first_names: dict[int, str] = {}
    for path in [root, *sorted(root.rglob("*"))]:
        name, it = str(path.relative_to(root)), path.lstat()
        keys = os.listxattr(path, follow_symlinks=False)
        found[name] = [
            (oct(it.st_mode), it.st_uid, it.st_gid, it.st_rdev, it.st_mtime_ns),
            (it.st_size, it.st_nlink, first_names.setdefault(it.st_ino, name)),
            {key: os.getxattr(path, key, follow_symlinks=False) for key in keys},
        ]
        if stat.S_ISLNK(it.st_mode):
            found[name].append(os.readlink(path))
        elif stat.S_ISREG(it.st_mode):
            # A small file may be stored in its inode, which has no holes.
            pages = (it.st_blocks + 7) // 8 if it.st_size > 4096 else 0
            content = path.read_bytes()
            digest = hashlib.sha1(content).hexdigest()
            found[name] += [digest, Pages(pages, not any(content[:4096]))]
    return found


def assert_equal(expected: dict[str, Any], root: Path) -> None:
    found = describe(root)
    names = [it for it in expected | found if expected.get(it) != found.get(it)]
    assert not names, [(it, expected.get(it), found.get(it)) for it in names[:3]]


def change(root: Path, rng: random.Random) -> None:
    """Makes one random change. Few names are in use, so they change their types."""

    def pick() -> Path:
        parents = rng.choices(["a", "b", "shared"], k=rng.randrange(3))
        return root.joinpath(*parents, rng.choice("abcdefgh"))

    path, other, kind = pick(), pick(), rng.randrange(16)
    offset = rng.choice([0, 100, 5000, MIB - 10, 2 * MIB + 8192])
    length = rng.choice([1, 3000, 4096, 70_000, 70_000, MIB + 1])
    if kind < 4:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
            file.seek(offset)
            file.write(rng.randbytes(length) if kind else bytes(length))
    elif kind == 4:
        overwrite(path, offset, length)
    elif kind == 5:
        os.truncate(path, offset)
    elif kind == 6:
        punch = ["fallocate", "-p", f"-o{offset}", f"-l{length}", str(path)]
        subprocess.run(punch, capture_output=True, check=False)
    elif kind == 7:
        os.link(path, other, follow_symlinks=False)
    elif kind == 8:
        path.rename(rng.choice([other, path.with_name(other.name)]))
    elif kind == 9:
        path.unlink()
    elif kind == 10:
        path.with_name(rng.choice("ab")).mkdir()
    elif kind == 11 and rng.random() < 0.2:
        shutil.rmtree(path)
    elif kind == 12:
        os.chown(path, rng.randrange(3), rng.randrange(3))
        path.chmod(rng.choice([0o600, 0o755, 0o6751]))
    elif kind == 13:
        os.setxattr(path, f"user.{rng.randrange(2)}", rng.randbytes(9))
    elif kind == 14:
        os.removexattr(path, f"user.{rng.randrange(2)}")
    elif kind == 15 and rng.random() < 0.3:
        path.symlink_to("c")


def change_many(root: Path, rng: random.Random, count: int) -> None:
    for _ in range(count):
        with contextlib.suppress(OSError):
            change(root, rng)


@contextlib.contextmanager
def writer(root: Path, rng: random.Random) -> Iterator[None]:
    def work() -> None:
        while not ended.wait(0.04):
            change_many(root, rng, 1)

    ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(work)
        try:
            yield
        finally:
            ended.set()
        result.result()


def start(words: str) -> Process:
    command = [BINARY, "volume", "copy", *words.split(), "--json"]
    command += ["--log", "polyfs_commands=debug"]
    return Process(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def await_line(copy: Process, text: str) -> None:
    assert copy.stderr
    lines = []
    for line in copy.stderr:
        assert "starting again" not in line
        if text in line:
            return
        lines.append(line)
    raise AssertionError(f"the copy has ended before {text!r}: {lines}")


def finish(copy: Process) -> Any:
    output, errors = copy.communicate()
    assert copy.returncode == 0 and "starting again" not in errors, errors
    return json.loads(output)


def kill_at(words: str, step: str, delay: float = 0) -> None:
    copy = start(words)
    await_line(copy, step)
    time.sleep(delay)
    copy.kill()
    copy.communicate()


def assert_tidy(*names: str) -> None:
    assert not [it for it in volumes() if "importing" in it]
    assert not [it for name in names for it in snapshots(name)]


def kill_live_copy(cluster: Cluster, name: str, flags: str, last: list[str]) -> None:
    rng, words = random.Random(f"{SEED} {name}"), f"{name} --local --live"
    root = cluster.create(name, flags).root
    sh(f"cd {root}\n{EVERY_KIND.replace('1..300', '1..270')}\nrm huge")
    change_many(root, rng, 200)
    with writer(root, rng):
        kill_at(words, "staged")
        kill_at(words, "pass begun", rng.uniform(0.05, 0.4))
        for step in PASS:
            kill_at(words, step)
        kill_at(words, "snapshot taken", rng.uniform(0.01, 0.1))
    for step in last:
        cluster.unmount(name)
        kill_at(words, step)
        change_many(cluster.mount(name).root, rng, 100)
    copy = start(words)
    with writer(root, rng):
        await_line(copy, "the copy is ready")
        change_many(root, random.Random(rng.random()), 100)
    expected = describe(root)
    cluster.unmount(name)
    result = finish(copy)
    assert result["volume"]["policy"]["local"]
    # A kill just after an earlier replacement leaves a snapshot with that original.
    holders = [it["volume"] for it in json.loads(run(f"snapshot list {name} --json"))]
    assert result["previous"] not in holders
    assert_equal(expected, cluster.mount(name).root)


def check_kills() -> None:
    print(f"POLYFS_SEED={SEED}", flush=True)
    cluster = Cluster(1)
    volumes_and_steps = [("a", "", LAST[:3]), ("b", "--metadata deferred", LAST[3:])]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda it: kill_live_copy(cluster, *it), volumes_and_steps))
    assert_tidy()
    passed("a live copy that is killed at every step under a writer ends equal")
    run("volume clone a clone")
    root, rng = cluster.mount("clone").root, random.Random(SEED)
    copy = start("clone --replicas 1 --live")
    await_line(copy, "the copy is ready")
    change_many(root, rng, 200)
    cluster.unmount("clone")
    await_line(copy, "registered")
    copy.send_signal(signal.SIGSTOP)
    change_many(cluster.mount("clone").root, rng, 50)
    expected = describe(root)
    cluster.unmount("clone")
    copy.send_signal(signal.SIGCONT)
    finish(copy)
    assert_equal(expected, cluster.mount("clone").root)
    assert "all is well" in run("fsck")
    passed("a clone is copied, with the changes of a writer that came back too early")


def interrupt(words: str, stored: int, how: signal.Signals) -> str:
    """Returns the name of the incomplete copy, which has at least `stored` bytes."""
    copy = start(words)
    await_line(copy, "pass begun")
    while True:
        copy.send_signal(signal.SIGSTOP)
        time.sleep(0.6)
        [(name, row)] = [it for it in volumes().items() if "importing" in it[0]]
        copy.send_signal(signal.SIGCONT)
        if row["used_bytes"] >= stored:
            copy.send_signal(how)
            copy.communicate()
            assert copy.returncode != 0
            return name
        time.sleep(0.05)


def check_resumption(cluster: Cluster) -> None:
    tree = cluster.create("large")
    tree.put("file", random.randbytes(MIB) * 150)
    expected = describe(tree.root)
    run("volume copy large --local", 1, "add --live")
    assert_tidy("large")
    staged = interrupt("large other --local", 0, signal.SIGINT)
    run(f"volume remove {staged} --now")
    assert_tidy("large")
    passed("a refused or cancelled copy leaves nothing behind")
    interrupt("large other --local", 66 * MIB, signal.SIGKILL)
    result = finish(start("large other --replicas 1"))
    assert result["written_bytes"] <= 86 * MIB and result["bytes"] == 150 * MIB, result
    assert result["volume"]["policy"]["replicas"] == 1
    assert not result["volume"]["exclusive"]
    assert_equal(expected, cluster.mount("other").root)
    assert_tidy("large")
    passed("a copy resumes within a large file")


def check_history(cluster: Cluster) -> None:
    def synchronise(name: str) -> None:
        run(f"mirror {name} laptop --two-way --once --state-dir state")
        run(f"briefcase sync stick --volume {name} {KEY}")

    tree, laptop = cluster.create("v"), Tree("laptop")
    for name in "in-volume", "in-laptop", "edited", "same", "later":
        tree.put(name, b"old")
    run(f"briefcase init stick {KEY}")
    synchronise("v")
    cluster.unmount("v")
    for _ in range(2):
        previous = finish(start("v --local"))["previous"]
        run(f"volume remove {previous} --now")
    (cluster.mount("v").root / "in-volume").unlink()
    (laptop.root / "in-laptop").unlink()
    laptop.put("edited", b"newer")
    synchronise("v")
    expected = {"edited": b"newer", "same": b"old", "later": b"old"}
    assert tree.files() == laptop.files() == expected, tree.files()
    passed("mirrors and briefcases keep their history through two copies")
    run("snapshot create v@kept")
    run("volume rename v w", 1, "is mounted")
    cluster.unmount("v")
    run("volume rename v default", 1, "already exists")
    run("volume rename default w", 1, "permanent")
    run("volume rename v w", 0, "start the mirrors")
    run("volume rename v w", 1, "there is a volume w")
    assert "volume v was renamed to w" in run("events")
    assert [it["volume"] for it in json.loads(run("status --json"))["mirrors"]] == ["w"]
    (laptop.root / "later").unlink()
    synchronise("w")
    assert sorted(cluster.mount("w").files()) == ["edited", "same"]
    assert snapshots("w") == ["kept"]
    passed("a renamed volume keeps its snapshots, mirrors and briefcases")
    cluster.unmount("w")
    run("snapshot restore w@kept")
    (laptop.root / "same").unlink()
    laptop.put("new", b"new")
    run("mirror w laptop --two-way --once --state-dir state")
    assert sorted(laptop.files()) == ["edited", "later", "new", "same"]
    passed("a restored volume does not pass for a copy")


def check_commands() -> None:
    cluster = Cluster(1)
    check_resumption(cluster)
    check_history(cluster)


def measure_outage(files: int, megabytes: int) -> None:
    cluster, rng = Cluster(1, 3), random.Random(SEED)
    tree, size = cluster.create("v", "--metadata deferred"), megabytes * 10**6 // files
    for number in range(files):
        tree.put(f"d{number // 100}/{number}", rng.randbytes(size))
    started, copy = time.monotonic(), start("v --replicas all --live")
    with writer(tree.root, rng):
        await_line(copy, "the copy is ready")
    ready = time.monotonic() - started
    for number in rng.sample(range(files), files // 100):
        overwrite(tree.root / f"d{number // 100}/{number}", 0, size)
    started = time.monotonic()
    cluster.unmount("v")
    previous = finish(copy)["previous"]
    cluster.mount("v")
    outage = time.monotonic() - started
    print(f"figure {outage:.1f} s unmounted, after {ready:.0f} s of copying")
    assert_equal(describe(cluster.mount(previous).root), tree.root)
    assert outage <= OUTAGE_SECONDS_MAX
    passed(f"{megabytes} MB in {files} files")


if __name__ == "__main__":
    main(check_kills, check_commands, outage=lambda: measure_outage(*map(int, SIZES)))

"""Tests `polyfs mirror`: mirrors.py BINARY TOOLS CASE [FILES...].

It runs as testkit/cluster.py describes.
"""

import json
import os
import random
import re
import signal
import statistics
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from mirror_targets import TARGETS, Bucket
from testkit.checks import passed
from testkit.cluster import (
    BINARY,
    CASE,
    SIZES,
    TOOLS,
    Cluster,
    main,
    mount_at,
    run,
    spawn,
    until,
)
from testkit.commands import Process, kill, sh, stop
from testkit.trees import CONTROL, Tree

# Each name, and how reports show it.
ODD_NAMES = {
    "new\nline": r"new\nline",
    "cr\r\nlf": r"cr\r\nlf",
    "latin\udce9": r"latin\xe9",
    "tab\t": r"tab\t",
} | {it: it for it in ["Aa", "aA", "-l", " a ", "é", "a%2F", "*?[#+", "..\\x", "..."]}


def mount(volume: str) -> Tree:
    tree = Tree(f"mnt/{volume}")
    mount_at(tree.root, f"--volume {volume}")
    return tree


def create(volume: str, metadata: str = "durable") -> Tree:
    run(f"volume create {volume} --metadata {metadata}")
    return mount(volume)


def populate(tree: Tree, count: int) -> None:
    for number in range(count):
        rng = random.Random(number)
        size = 2_500_000 if number % 1000 == 7 else rng.choice([0, 90, 3000, 20_000])
        tree.put(f"d{number // 1000}/{number // 25}/{number}", rng.randbytes(size))
    run(f"sync {tree.root}")


def command(volume: Tree, target: Tree) -> str:
    return f"mirror {volume.root.name} {target.url}"


def once(volume: Tree, target: Tree, flags: str = "") -> Any:
    return json.loads(run(f"{command(volume, target)} --once --json {flags}"))


def status() -> Any:
    (only,) = json.loads(run("status --json"))["mirrors"] or [{"state": None}]
    return only


def same(one: dict[str, bytes], two: dict[str, bytes]) -> None:
    different = [name for name in one | two if one.get(name) != two.get(name)]
    assert not different, different[:10]


def arrives(source: Tree, destination: Tree, name: str) -> float:
    content = random.randbytes(10_000)
    source.put(name, content)
    saved = time.monotonic()
    until(f"{name} arrives", lambda: destination.get(name) == content, pause=0.02)
    return time.monotonic() - saved


def kill_after(volume: Tree, target: Tree, files: int, size: int = 0) -> None:
    """Kills a runner once the target has this much, temporary files included."""
    runner = spawn(command(volume, target))
    # Too short to finish the transfer, but long enough to outweigh the counting.
    step = 0.02 if size else 0.002 + files / 20_000
    step *= 5 if isinstance(target, Bucket) else 1

    def has_enough() -> bool:
        runner.send_signal(signal.SIGCONT)
        time.sleep(step)
        runner.send_signal(signal.SIGSTOP)
        assert runner.poll() is None
        if size:
            return target.staged_bytes() >= size
        return len(list(target.names())) >= files

    until("a transfer", has_enough, pause=0)
    kill(runner)


def first_copy(volume: Tree, target: Tree, kills: list[int]) -> None:
    expected = volume.files()
    assert "d0/0/7" in run(f"{command(volume, target)} --dry-run")
    assert not list(target.names())
    for files in kills:
        kill_after(volume, target, files)
        found = target.files()
        assert found.items() < expected.items(), "a partial file, or a late kill"
    assert once(volume, target)["target"]["copied"] <= len(expected) - len(found)
    same(expected, target.files())
    assert not any(once(volume, target)["target"].values())
    passed(f"{len(expected)} files are equal after kill -9")


def continuous(volume: Tree, target: Tree) -> None:
    runner = spawn(command(volume, target))
    arrives(volume, target, "saved")
    arrives(volume, target, "saved")
    sh(f"""cd {volume.root}; mv d0/2 moved; rm d0/0/1; mkdir d0/0/1; ln d0/0/7 d0/0/1/x
        echo overwritten | dd of=d0/0/7 conv=notrunc status=none""")
    expected = volume.files()
    until("equal trees", lambda: target.files() == expected)
    stop(runner)
    assert status()["state"] == "stopped"
    passed("saves, overwrites, renames and deletions follow")


def replace_directories(volume: Tree, target: Tree, sizes: list[int]) -> None:
    for size in sizes:
        for name in ["file", "a/file", "a/b/file"]:
            volume.put(f"was{size}/{name}", b"old")
    once(volume, target)
    for size in sizes:
        sh(f"rm -r {volume.root}/was{size}")
        volume.put(f"was{size}", random.randbytes(size))
    if isinstance(target, Bucket):
        words = [BINARY, *command(volume, target).split(), "--once"]
        until("free names", lambda: subprocess.call(words) == 0, pause=3)
        target.await_cleanup()
    else:
        once(volume, target)
    same(volume.files(), target.files())
    passed("a file replaces a directory")


def unavailable(volume: Tree, target: Tree) -> None:
    expected = volume.files()
    words = command(volume, target) + " --once" + " --two-way" * (CASE != "ftp")
    with target.unmounted():
        run(words, 1, "mounted")
    # Root can list every local directory.
    if CASE != "directory":
        with target.unlistable():
            run(words, 1)
    assert status()["error"]
    run(words)
    same(expected, volume.files())
    same(expected, target.files())
    passed("an unavailable target deletes nothing")


def two_way(volume: Tree, target: Tree) -> None:
    for name in ["both", "edited", "deleted", "contested", "old"]:
        volume.put(name, name.encode())
    once(volume, target, "--two-way")
    volume.put("both", b"office")
    volume.delete("contested")
    incoming = {"edited": b"EDITED", "contested": b"kept", "new": b"old"}
    for name, content in (incoming | {"both": b"home"}).items():
        target.put(name, content)
    expected = volume.files() | incoming
    for name in ["deleted", "old"]:
        target.delete(name)
        del expected[name]
    before = time.time()
    (conflict,) = once(volume, target, "--two-way")["conflicts"]
    for side in volume, target:
        same(expected | {conflict: b"home"}, side.files())
    assert (volume.root / "edited").stat().st_mtime >= before
    runner = spawn(command(volume, target) + " --two-way")
    arrives(volume, target, "outgoing")
    arrives(target, volume, "incoming")
    stop(runner)
    passed("offline work merges, and a conflict keeps both versions")


def confined(volume: Tree, target: Tree) -> None:
    outside = Tree(f"{target.root.parent}/outside")
    outside.root.chmod(0o777)
    (target.root / "link").symlink_to("../outside")
    volume.put("link/file", b"inside")
    once(volume, target)
    assert not outside.files() and target.files()["link/file"] == b"inside"
    outside.root.rmdir()
    passed("a symbolic link in the target is not followed")


def restore(volume: Tree, target: Tree) -> None:
    for name in ODD_NAMES:
        volume.put(f"odd/{name}", os.fsencode(name))
    sh(f"""cd {volume.root}; mkfifo fifo; ln -s ../nowhere symlink; mkdir empty
        chmod 751 saved; truncate -s 2M sparse""")
    skipped = {it["path"] for it in once(volume, target)["skipped"]}
    assert "fifo" in skipped and (CASE != "directory" or len(skipped) == 1), skipped
    expected = volume.files()
    for name, shown in ODD_NAMES.items():
        if f"odd/{shown}" in skipped:
            del expected[f"odd/{name}"]
    before = sorted(target.names())
    run(f"mirror restored {target.url} --restore --dry-run")
    assert "restored" not in run("volume list")
    run(f"mirror restored {target.url} --restore")
    restored = mount("restored")
    same(expected, restored.files())
    assert sorted(target.names()) == before and status()["volume"] == "source"
    assert not (restored.root / CONTROL).exists() and (restored.root / "empty").is_dir()
    if CASE != "ftp":
        assert os.readlink(restored.root / "symlink") == "../nowhere"
        assert (restored.root / "saved").stat().st_mode & 0o7777 == 0o751
    assert CASE == "s3" or os.listdir(target.root.parent) == ["copy"]
    passed(f"a restore has all names but the reported {sorted(skipped)}")
    run(f"mirror restored {target.url} --restore --undelete 1h")
    assert restored.files().items() > expected.items()
    assert restored.get("d0/2/50") == expected["moved/50"]
    passed("deleted files return from the trash")
    run(f"{command(restored, target)} --once", 1, "mirror of volume source")
    assert sorted(target.names()) == before
    once(restored, target, "--reset")
    # S3 stores a symbolic link as an object that holds its target.
    links = {"symlink": b"../nowhere"} if CASE == "s3" else {}
    same(restored.files() | links, target.files())
    passed("another volume needs --reset to use the target")


def tour() -> None:
    with ThreadPoolExecutor() as pool:
        server = pool.submit(TARGETS[CASE], Path(TOOLS))
        Cluster(0)
        volume = create("source", "deferred" if CASE == "sftp" else "durable")
        populate(volume, 60)
        target = server.result()
        first_copy(volume, target, [4])
        continuous(volume, target)
        unavailable(volume, target)
        if CASE == "ftp":
            run(f"{command(volume, target)} --two-way", 2, "one-way")
        else:
            two_way(volume, target)
        if not isinstance(target, Bucket):
            confined(volume, target)
            replace_directories(volume, target, [10])
        restore(volume, target)


def lock() -> None:
    (node,) = Cluster(0).nodes
    volume, target = mount("default"), Tree("copy")
    words = command(volume, target) + " --two-way"
    first = spawn(words)
    arrives(volume, target, "a")
    until("a small lag", lambda: (status()["lag_seconds"] or 9) < 2)
    assert re.search(f"{target.url} +two-way .* running +[0-9.]+s", run("status"))
    for flags in ["", "--state-dir other", "--forget"]:
        run(f"{words} {flags}", 1, "already running")
    sh("mkdir alias; mount --bind copy alias")
    run("mirror default alias", 1, "already running")
    passed("a second runner is refused")

    node.send_signal(signal.SIGSTOP)
    until("a pause", lambda: "mirror lock expired" in Path("log").read_text())
    target.put("offline", b"work")
    node.send_signal(signal.SIGCONT)
    until("offline work", lambda: volume.get("offline") == b"work")
    passed("the runner continues after an outage")

    first.send_signal(signal.SIGSTOP)
    until("an expired lock", lambda: status()["state"] == "unreachable", pause=1)
    assert status()["lag_seconds"] >= 9
    second = spawn(words + " --state-dir other")
    arrives(volume, target, "b")
    second.send_signal(signal.SIGSTOP)
    first.send_signal(signal.SIGCONT)
    target.put("c", b"waits")
    time.sleep(2)
    assert not (volume.root / "c").exists()
    second.send_signal(signal.SIGCONT)
    assert first.wait(60) == 1
    stop(second)
    passed("a replaced runner copies nothing and exits")

    run(f"mirror default {status()['target']} --forget")
    assert status()["state"] is None and not list(Path("state").glob("*/journal"))
    run(f"{words} --forget", 1, "no such mirror")
    passed("a stopped mirror can be forgotten")


def busy_file(volume: Tree, target: Tree) -> None:
    """The writer counts up at the start and then at the end of a file."""
    size, done = 8 << 20, threading.Event()
    volume.put("db", bytes(size))

    def write() -> None:
        with open(volume.root / "db", "r+b") as file:
            count = 0
            while not done.wait(0.002):
                count += 1
                for offset in 0, size - 8:
                    os.pwrite(file.fileno(), count.to_bytes(8, "big"), offset)

    def mirrored() -> int:
        content = target.get("db")
        head, tail = (int.from_bytes(it, "big") for it in (content[:8], content[-8:]))
        assert len(content) == size and head - tail in (0, 1), f"torn: {head} {tail}"
        return head

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    once(volume, target)
    first = mirrored()
    runner = spawn(command(volume, target))
    until("a later version", lambda: mirrored() > first)
    assert writer.is_alive()
    done.set()
    writer.join()
    until("the last version", lambda: target.get("db") == volume.get("db"))
    passed("a file that is being written arrives untorn")
    with target.unmounted():
        volume.put("late", b"late")
        until("a reported failure", lambda: status()["state"] == "failing")
    until("a retry", lambda: target.get("late") and status()["state"] == "running")
    stop(runner)
    passed("the runner waits for its target")


def one_instant(volume: Tree, target: Tree) -> None:
    """The writer stores each round's number in many files, always in the same order."""
    names, done = [f"tables/{it}" for it in range(40)], threading.Event()
    random.Random(0).shuffle(names)
    for name in names:
        volume.put(name, bytes(100_000))

    def write() -> None:
        count = 0
        while not done.is_set():
            count += 1
            for name in names:
                with open(volume.root / name, "r+b") as file:
                    file.write(count.to_bytes(8, "big"))

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            once(volume, target)
        finally:
            done.set()
        writer.result()
    counts = [int.from_bytes(target.get(it)[:8], "big") for it in names]
    assert counts == sorted(counts, reverse=True), counts
    assert counts[0] - counts[-1] <= 1, counts
    assert json.loads(run(f"snapshot list {volume.root.name} --json")) == []
    passed("--once copies one instant")


def guards() -> None:
    Cluster(0)
    volume, target = mount("default"), Tree("copy")
    words = command(volume, target)
    run("mirror absent copy", 1, "no volume absent")
    run("mirror default gopher://127.0.0.1/x", 2, "sftp://")
    run("mirror default ftp://127.0.0.1/x", 1, "refused")
    run(f"mirror default {volume.root}/copy", 2, "inside volume")
    run(f"{words} --two-way --state-dir copy/state", 2, "--state-dir")
    run("mirror default mnt --two-way", 2, "contains volume")
    run("mirror new copy --restore", 1, "empty")
    Path("passphrase").write_text("a long test passphrase")
    run("briefcase init stick --passphrase-file passphrase")
    for flags in ["--once", "--restore"]:
        run(f"mirror default stick {flags}", 2, "briefcase sync")
    assert status()["state"] is None and not os.listdir("copy")
    passed("wrong usage changes nothing")

    populate(volume, 30)
    once(volume, target)
    expected = volume.files()
    runner = spawn(words)
    sh(f"rm -r {volume.root}/d0/1 {volume.root}/d0/0/?")
    until("the first deletions", lambda: len(target.files()) == 15)
    sh(f"rm -r {volume.root}/d0")
    until("withheld deletions", lambda: "withheld" in str(status()["error"]))
    stop(runner)
    run(f"{words} --once", 1, "--allow-mass-delete; to bring")
    run(f"{words} --restore", 0, "--undelete 2h")
    run(f"{words} --restore --undelete 2h")
    same(expected, volume.files())
    sh("rm -r copy")
    run(f"{words} --once --two-way", 1, "--reset")
    once(volume, target, "--two-way --reset")
    same(expected, target.files())
    sh(f"rm -r {volume.root}/d0")
    once(volume, target, "--allow-mass-delete")
    assert not target.files()
    passed("a mass deletion needs consent, and can be undone")
    one_instant(volume, target)
    busy_file(volume, target)


def large() -> None:
    Cluster(0, 3)
    volume, count = create("source", "deferred"), int(SIZES[0])
    populate(volume, count)
    targets = [start(Path(TOOLS)) for start in TARGETS.values()]
    for target in targets:
        first_copy(volume, target, [count // 10, count // 2])
    content = random.randbytes(120 << 20)
    volume.put("large", content)
    for target in targets:
        before = target.stored_bytes()
        kill_after(volume, target, 0, target.staged_bytes() + (70 << 20))
        assert "large" not in target.names()
        # The end of the killed runner's session changes the file's version.
        time.sleep(12)
        report = once(volume, target)
        assert target.get("large") == content
        # SeaweedFS appends every uploaded part to its data files.
        assert target.stored_bytes() - before < 170 << 20
        assert isinstance(target, Bucket) or report["resumed_bytes"] >= 64 << 20
        passed("a large file resumes")


def cleanup() -> None:
    Cluster(0)
    replace_directories(mount("default"), Bucket(Path(TOOLS)), [10, 9 << 20])


def measure(count: int) -> bool:
    """Both copies start with a cold client, but only the mirror syncs its files."""
    name = f"files{count}"
    volume, target = create(name, "deferred"), Tree(f"copy{count}")
    populate(volume, count)
    run(f"umount {volume.root}")
    run(f"volume set {name} --metadata durable")
    mount(name)
    sh("sync -f .")
    start = time.monotonic()
    sh(f"rsync -a {volume.root}/ rsync{count}")
    rsync = time.monotonic() - start
    sh("sync -f .")
    start = time.monotonic()
    words = [BINARY, *command(volume, target).split()]
    runner = Process(words, stdout=subprocess.PIPE, text=True)
    assert runner.stdout and f"{count} copied" in runner.stdout.readline()
    copy = time.monotonic() - start
    sh(f"diff -r -x {CONTROL} rsync{count} {target.root}")
    delays = []
    for number in range(20):
        time.sleep(random.random() / 2)
        delays.append(arrives(volume, target, f"d0/0/{number * 2}"))
    usage = Path(f"/proc/{runner.pid}/status").read_text()
    megabytes = int(usage.split("VmHWM:")[1].split()[0]) * 1024 / 1e6
    stop(runner)
    print(
        f"figure {count} files: a save arrives in {statistics.median(delays):.2f} s",
        f"(at most {max(delays):.2f} s), first copy {copy:.2f} s,",
        f"{copy / rsync:.2f} times rsync, {megabytes:.0f} MB",
        flush=True,
    )
    return max(delays) <= 2 and copy <= 1.5 * rsync and megabytes <= 200


def benchmark() -> None:
    Cluster(0, 3)
    missed = [size for size in SIZES if not measure(int(size))]
    assert not missed, f"a target is missed at {missed} files"
    passed("all targets are met")


if __name__ == "__main__":
    main(lock, guards, large, cleanup, benchmark, **dict.fromkeys(TARGETS, tour))

"""Tests PolyFS on unusual hosts: hosts.py CASE BINARY REPOSITORY.

Runs in an empty directory, as the first process of new PID, mount and network
namespaces, so its processes and mounts end with it. Prints a line per check.
"""

import contextlib
import errno
import os
import pty
import random
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from sys import argv
from typing import Any

from testkit.checks import Poller, passed
from testkit.commands import (
    Process,
    Program,
    capture,
    isolate,
    kill,
    logs_on_failure,
    sh,
    stop,
)
from testkit.disks import cut_off

CASE, BINARY, REPOSITORY = argv[1:]
run = Program(BINARY, 90)
start = run.start
until = Poller(90, 0.3, reports=True)


def log() -> str:
    return Path("log").read_text()


def status(waypoint: str, code: int | None = None) -> Any:
    return run.json(f"status --waypoint {waypoint}", code)


def block(number: int) -> bytes:
    return random.Random(number).randbytes(4 << 20)


def store(number: int) -> bool:
    """Writes and syncs a file. Returns False on ENOSPC."""
    try:
        with open(f"m/{number}", "wb") as file:
            file.write(block(number))
            file.flush()
            os.fsync(file)
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        return False
    return True


def is_intact(number: int) -> bool:
    return Path(f"m/{number}").read_bytes() == block(number)


def on_terminal(words: str, typed: bytes) -> int:
    keyboard, terminal = pty.openpty()
    os.write(keyboard, typed)
    command = [BINARY, *words.split(" ")]
    return subprocess.call(command, stdin=terminal, stderr=terminal, timeout=60)


def values() -> None:
    absent = status("127.0.0.1", 1)
    assert absent["health"] == "unavailable" and "127.0.0.1:7790" in absent["why"][0]
    start("waypoint --listen 127.0.0.1")
    words = (
        "node --data n --listen 0.0.0.0:80 --advertise 127.0.0.1 --waypoint 127.0.0.1"
    )

    def shows(*wanted: object) -> Callable[[], bool]:
        keys = "zone", "capacity_bytes", "address"
        return lambda: any(
            [line[key] for key in keys] == [*wanted, "127.0.0.1:80"]
            for line in status("127.0.0.1")["nodes"]
        )

    for size, flag, zone in (3, " --zone a", "a"), (4, "", "a"), (5, " --no-zone", ""):
        node = start(f"{words} --capacity 0.{size}G{flag}")
        until(f"zone {zone!r} after{flag or ' no flag'}", shows(zone, size * 10**8))
        if zone:
            stop(node)
    assert status("127.0.0.1", 0).keys() == absent.keys()
    passed("status has the same keys with and without a cluster")
    run("settings set move_rate --json 100Mb/s")
    assert run("settings get move_rate").stdout == "12500kB/s\n"
    assert "warning" not in run("settings set replicas 7").stderr
    assert on_terminal("settings set replicas 5", b"\n") == 1
    assert run("settings get replicas").stdout == "7\n"
    assert on_terminal("settings set replicas 5", b"y\n") == 0
    assert on_terminal("settings set replicas 3 --yes", b"") == 0
    assert "from 3 to 1" in run("settings set replicas 1").stderr
    assert "cannot be undone" in run("settings set region_size 8M").stderr
    passed("risky settings warn, and ask only on a terminal")
    for words in (
        "mount",
        "mount --daemon",
        "status --waypoint",
        "settings set replicas",
    ):
        error = capture(BINARY, *words.split(), "a\nb\x1b[2J", limit=90).stderr
        assert r"a\nb\x1b[2J" in error and "\x1b" not in error, error
    passed("errors escape control characters")


def nameserver(address: str, delay: float, records: list[str]) -> None:
    """Serves the same A records for all names in the domain `test`."""
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((address, 53))

    def serve() -> None:
        while True:
            query, client = server.recvfrom(512)
            end = query.index(0, 12)
            exists = query[:end].endswith(b"\x04test")
            answers = records if exists and query[end + 2] == 1 else []
            flags = 0x8180 if exists else 0x8183
            reply = query[:2] + struct.pack("!5H", flags, 1, len(answers), 0, 0)
            reply += query[12 : end + 5]
            for answer in answers:
                reply += struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4)
                reply += socket.inet_aton(answer)
            timer = threading.Timer(delay, server.sendto, (reply, client))
            timer.daemon = True
            timer.start()

    threading.Thread(target=serve, daemon=True).start()


def names() -> None:
    dropping, paused, live = "127.0.0.2", "127.0.0.3", "127.0.0.200"
    sockets = []
    for port in 7790, 7791, 7792:
        # With its accept queue full, a listener drops every SYN.
        sockets.append(socket.create_server((dropping, port), backlog=0))
        sockets.append(socket.create_connection((dropping, port)))
        sockets.append(socket.create_server((paused, port)))
    nameserver("127.0.1.1", 3600, [])
    nameserver("127.0.1.2", 0, [dropping, live])
    nameserver("127.0.1.3", 0, [paused, live])
    nameserver("127.0.1.4", 4.5, [live])
    config = Path("resolv.conf")
    config.write_text(
        "search invalid test\nnameserver 127.0.1.1\nnameserver 127.0.1.2\n"
    )
    sh(
        "echo 'hosts: dns' >nsswitch.conf; for f in *.conf; do mount -B $f /etc/$f; done"
    )
    start(f"waypoint --listen {live}")
    start(f"node --data n1 --listen {live} --advertise n1 --waypoint w")
    start(f"node --data n2 --listen {live}:7792 --advertise n2 --waypoint {paused},w")
    mount = start(f"mount m --waypoint {dropping},w")
    assert store(0) and len(status(f"{paused},w", 0)["nodes"]) == 2
    stop(mount)
    passed("silent first nameserver, address and waypoint")
    run(f"status --node {dropping},{paused},{live}")
    passed("silent first nodes")
    for server, check in (3, "paused first address"), (4, "slow only nameserver"):
        config.write_text(f"search test\nnameserver 127.0.1.{server}\n")
        status("w", 0)
        passed(check)


def mount_disk(kind: str) -> None:
    sh(f"truncate -s 900M image; mkfs.{kind} -q image; mkdir d; mount -o loop image d")


def fill_and_empty(data: str) -> None:
    """Fills the disk through PolyFS, then beside it; deletes must still work."""
    node = start(f"up m --data {data}")
    count = next(number for number in range(1, 1000) if not store(number))
    assert count > 4
    sh("for n in 1 2 3; do ! cat /dev/zero >>d/filler 2>/dev/null; sync -f d; done")
    os.unlink(f"m/{count - 1}")
    stop(node)
    node = start(f"up m --data {data}")
    for number in range(1, count - 1):
        assert is_intact(number)
        os.unlink(f"m/{number}")
    until(f"writes resume after a full disk, {count} files", lambda: store(1))
    assert is_intact(0)
    run("fsck")
    stop(node)


def btrfs() -> None:
    def nocow(data: str) -> set[bool]:
        lines = sh(f"lsattr -d {data} {data}/{{log-,state.,data-}}*").splitlines()
        return {"C" in line.split()[0] for line in lines}

    mount_disk("btrfs")
    node = start("up m --data d/new")
    assert store(0) and nocow("d/new") == {True}
    stop(node)
    passed("a new data directory is NOCOW")
    sh("rm d/new/ballast; mv d/new old; sync -f d; mv old d/old; touch d/old/.nocow")
    assert nocow("d/old") == {False}
    fill_and_empty("d/old")
    assert nocow("d/old") == {True} and "cannot reserve" not in log()
    passed("an existing data directory is converted")


def fallocate() -> None:
    mount_disk("ext2")
    sh("mkdir ram; mount -t ramfs none ram")
    for data in "ram/data", "d/data":
        node = start(f"up m --data {data}")
        assert store(0)
        kill(node)
        node = start(f"up m --data {data}")
        assert is_intact(0)
        stop(node)
        passed(f"a node restarts on {data}")
    sh("umount ram")
    for warning in "support fallocate", "cannot punch", "cannot reserve":
        assert warning in log()
    fill_and_empty("d/data")


def mountpoint() -> None:
    mount_disk("ext4")
    os.mkdir("d/m")
    words = "up d/m --data d/data"
    node = start(words)
    sh("chattr +i d/data/log-*")
    with contextlib.suppress(OSError):
        os.mkdir("d/m/fails")
    assert node.wait(90) == 1 and "polyfs umount" in log()
    sh("chattr -i d/data/log-*; ! touch d/m/stray 2>/dev/null")
    stop(start(words))
    sh("rmdir d/m; mkdir d/m; touch d/m/stray")
    passed("a failed mount rejects writes; a clean stop frees the directory")
    assert "move the files aside" in run(words, 1).stderr
    sh("rm d/m/stray; chattr +i d/m")
    node = start(words)
    sh("touch d/m/file")
    stop(node)
    sh("! touch d/m/stray 2>/dev/null")
    passed("stray files are explained, and the advice works")


def unit() -> None:
    name = "polyfs-mount@mnt.service"
    text = Path(REPOSITORY, "contrib/systemd/polyfs-mount@.service").read_text()
    Path(name).write_text(text.replace("/usr/local/bin/polyfs", BINARY))
    targets = "multi-user.target", "remote-fs.target"
    for target in targets:
        sh(f"mkdir {target}.wants; ln -s ../{name} {target}.wants")
    verify = f"systemd-analyze verify --man=no ./{name} {' '.join(targets)}"
    dump = sh(f"SYSTEMD_LOG_LEVEL=debug {verify} 2>&1")
    assert dump.count(f"Wants: {name}") >= len(targets)
    assert f"After: {name}" not in dump and "Before: shutdown.target" in dump
    passed("no boot target waits for the mount")


def maintenance() -> None:
    sh("mkdir lib 3; mount --bind lib /var/lib; ip address add 10.9.0.1/24 dev lo")
    sh("truncate -s 2G disk; mkfs.ext4 -q disk; mount -o loop disk 3")
    os.environ["POLYFS_WAYPOINT"] = waypoint = "10.9.0.9"
    start(f"waypoint --listen {waypoint}")
    addresses = {1: "10.9.0.1", 2: "10.9.0.2", 3: "10.9.0.3", 4: "10.9.0.1:7792"}
    words = {
        n: f"node --data {n}/data --listen {at} --capacity 1500MiB" for n, at in addresses.items()
    }
    words[2] += f" --serve-waypoint --waypoint {waypoint},10.9.0.2"
    nodes = {number: start(words[number]) for number in words}
    start("mount m")
    for number, machine in enumerate([[1, 4], [2], [3]]):
        run(f"node ok-to-stop --wait {' '.join(map(str, machine))}")
        for node in machine:
            stop(nodes[node])
        other = 3 if machine == [2] else 2
        assert not run.json(f"node ok-to-stop n{other}", 1)["ok_to_stop"]
        assert store(number)
        nodes |= {node: start(words[node]) for node in machine}
    assert "n9" in run("node ok-to-stop n9 --wait", 1).stderr
    passed("each machine restarts once it may stop")

    run("node ok-to-stop n3 --wait")
    stop(nodes[3])
    sh("umount 3")
    assert "/3 is not mounted" in run(words[3], 1).stderr and not os.listdir("3")
    passed("an unmounted disk is refused")
    sh("mount -o loop disk 3; rm -r 3/data")
    start(words[3])
    until(
        "a wiped host is refilled",
        lambda: status(waypoint)["codes"] == ["node_replaced"],
    )
    run("node remove n3")
    run("node ok-to-stop n2 --wait")
    refusal = run.json("node remove n2 --waypoint 10.9.0.2", 1)
    assert refusal["code"] == "last_waypoint", refusal
    assert all(map(is_intact, range(3)))
    passed("the last waypoint stays")


def disks() -> None:
    sh("mkdir lib a; mount --bind lib /var/lib; ln -s a link")
    sh("truncate -s 2G disk; mkfs.ext4 -q disk; mount -o loop disk a")
    words = "node --listen 127.0.0.1 --serve-waypoint"
    for flags, text in (
        ("--data a --data link", "the same data directory"),
        ("--data a --data b --http 127.0.0.1:7789", "that of --serve-waypoint"),
        ("--data a --data b --advertise h:65535", "exceed 65535"),
    ):
        assert text in run(f"{words} {flags}", 2).stderr
    passed("duplicates and overlapping ports are refused")

    def alive() -> dict[int, int]:
        lines = [it for it in status("127.0.0.1")["nodes"] if it["state"] == "alive"]
        return {int(it["address"][-4:]): it["id"] for it in lines}

    host = start(f"{words} --data a")
    cluster = status("127.0.0.1")["cluster_id"]
    stop(host)
    Path("node.toml").write_text("data = ['b', 'c', 'a']")
    host = start(f"{words} --config node.toml --mount m")
    until("new disks join the old one", lambda: len(alive()) == 3)
    before = alive()
    assert before[7793] == 1 and status("127.0.0.1")["cluster_id"] == cluster
    assert host.stdout and host.stdout.readline().startswith("mounted") and store(0)
    run("node ok-to-stop n1 --wait")
    stop(host)

    sh("umount a")
    os.environ["POLYFS_DATA"] = "a,b,c"
    host = start(words)
    others = {7792: before[7791], 7793: before[7792]}
    until("reordered disks start without the first", lambda: alive() == others)
    assert "/a is not mounted" in log() and not os.listdir("a")
    start("mount m")
    sh("mount -o loop disk a")
    until("a late disk starts", lambda: alive() == others | {7791: 1})
    run("node ok-to-stop n1 --wait")
    cut_off(Path("a"))
    assert store(1) and is_intact(0)
    until("a failed disk stops only its node", lambda: alive() == others)
    run("umount m")
    host.kill()
    until("the nodes end with their parent", lambda: not sh("ss -Htln"))

    with Process([BINARY, *words.split(), "--data-list=a,new"], text=True) as lone:
        time.sleep(8)
        found = status("127.0.0.1")["cluster_id"]
        stop(lone)
    assert found is None
    passed("an empty disk beside a failed one starts no cluster")


def database_dir() -> None:
    sh("mkdir ssd away; mount -t tmpfs -o size=1g none ssd")
    words = "node --data n --listen 127.0.0.1 --serve-waypoint --headroom 0 --mount m"

    def serve(flags: str) -> Process:
        server = start(words + flags)
        assert server.stdout and server.stdout.readline(), "it did not mount"
        return server

    def refuses(flags: str, reason: str) -> None:
        run(words + flags, 1, reason)
        passed(reason)

    node = serve("")
    assert store(0)
    stop(node)
    sh("mount -o remount,size=4m ssd")
    refuses(" --database-dir ssd", "No space left")
    sh("mount -o remount,size=1g ssd")
    Path("node.toml").write_text('database-dir = "ssd"')
    node = serve(" --config node.toml")
    assert is_intact(0) and store(1)
    stop(node)
    sh("ls ssd/*/{state.redb,log-0001} n/data-0000; ! ls n | grep -E '^(log|state)'")
    passed("an existing node moves its log and database")

    refuses(" --database-dir typo", "are not in typo")
    sh("cp -a --attributes-only ssd old; mount --move ssd away")
    refuses("", "are missing from")
    refuses(" --database-dir ssd", "are missing from")
    assert "are missing from" in run("salvage --data n --to out", 1).stderr
    node = serve(" --database-dir away")
    sh("fallocate -l $(df -B1 --output=avail away | tail -1) away/filler")
    until("a full database disk refuses writes", lambda: not store(2))
    os.unlink("m/0")
    os.unlink("away/filler")
    until("writes resume", lambda: store(2))
    stop(node)
    refuses(" --database-dir old", "an older copy")

    run("salvage --data n --to out")
    assert next(Path("out").rglob("1")).read_bytes() == block(1)
    run("node accept-log-loss --data n")
    node = serve(" --data second --database-dir away")
    until("two disks share it", lambda: len([*Path("away").glob("*/state.redb")]) == 2)
    assert is_intact(1) and is_intact(2)
    stop(node)
    sh("ln -sfn $(readlink second/database-dir) n/database-dir")
    refuses("", "of another node")


def cold_database() -> None:
    words = "node --data n --listen 127.0.0.1 --serve-waypoint --memory 128MiB"
    node = start(words)
    start("mount m --waypoint 127.0.0.1")
    files = [Path(f"m/{number}") for number in range(3000)]
    for file in files:
        file.write_bytes(b"x" * 4000)
    sh("sync -f m; sync m")
    kill(node)
    database = os.open("n/state.redb", os.O_RDONLY)
    os.posix_fadvise(database, 0, 0, os.POSIX_FADV_DONTNEED)
    node = start(words)
    until("the node is back", lambda: store(len(files)))
    command = f"strace -f -o trace -e pread64 -P n/state.redb -p {node.pid}"
    with Process(command.split(), stderr=subprocess.PIPE, text=True) as strace:
        assert strace.stderr and any("attached" in line for line in strace.stderr)
        for file in random.Random(1).sample(files, 200):
            assert file.read_bytes() == b"x" * 4000
            file.unlink()
        strace.terminate()
    lines = Path("trace").read_text().splitlines()
    reads = [(line.split()[0], line.split()[-3]) for line in lines if ") = " in line]
    # A repeated read finds the page in the kernel's cache.
    first = [*{offset: thread for thread, offset in reversed(reads)}.values()]
    blocking = first.count(str(node.pid))
    assert len(first) > 50 and blocking * 20 <= len(first), (blocking, len(first))
    passed(f"{blocking} of {len(first)} pages were first read by the consensus thread")


def main() -> None:
    isolate()
    sh("mkdir m; touch log")
    cases = values, names, btrfs, fallocate, mountpoint, unit, maintenance, disks
    with logs_on_failure("log"):
        {case.__name__: case for case in (*cases, database_dir, cold_database)}[CASE]()


main()

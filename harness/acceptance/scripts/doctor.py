"""Tests `polyfs doctor` and the progress bars: doctor.py CASE BINARY.

Runs in an empty directory, as the first process of new PID, mount and network
namespaces, so its processes and mounts end with it. Prints a line per check.
"""

import contextlib
import json
import os
import pty
import re
import socket
import subprocess
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from sys import argv
from threading import Thread
from typing import Any

from testkit.checks import Poller, passed
from testkit.commands import Done, Process, capture, isolate, kill, start

CASE, BINARY = argv[1:3]
until = Poller(90, 0.5)


def sh(script: str, check: bool = True) -> Done:
    done = capture("bash", "-ec", script, limit=120)
    assert not check or done.returncode == 0, done
    return done


def node(number: int, flags: str, prefix: str = "") -> Process:
    """Starts a node with a boot ID and /etc/hosts of its own."""
    Path(f"boot{number}").write_text(f"{uuid.uuid4()}\n")
    script = (
        f"mount --bind hosts{number} /etc/hosts;"
        f" mount --bind boot{number} /proc/sys/kernel/random/boot_id;"
        f" exec {prefix} polyfs node --data n{number} --listen 127.0.0.1:700{number}"
        f" --advertise h{number}:700{number} --capacity 3GiB {flags}"
    )
    return start("unshare", "-m", "sh", "-ec", script)


def doctor(flags: str = "", prefix: str = "") -> Any:
    done = sh(f"{prefix} polyfs doctor --json {flags}", check=False)
    assert done.stdout, done
    Path("report").write_text(done.stdout)
    report = json.loads(done.stdout)
    assert done.returncode == (report["status"] == "error"), done
    for it in report["checks"]:
        is_problem = it["severity"] in ("warning", "error")
        assert is_problem == bool(it["fix"]) == bool(it["command"]), it
        assert is_problem == bool(it["code"]) and it["code"] != "other", it
    return report


def has(report: Any, pattern: str) -> bool:
    lines = ("{severity} {check} {message}".format(**it) for it in report["checks"])
    return any(re.match(pattern, line) for line in lines)


def expect(report: Any, *patterns: str) -> None:
    for pattern in patterns:
        assert has(report, pattern), pattern
        passed(pattern)


def await_report(condition: Callable[[Any], bool]) -> Any:
    return until("the expected report", lambda: report if condition(report := doctor()) else None)


def settled() -> Any:
    return await_report(lambda it: has(it, "ok health") and it["tolerance"]["failures"] == 1)


def host() -> None:
    sh("mkdir disk ram; truncate -s 2G image; mkfs.ext4 -q image")
    sh("mount -o loop image disk; mount -t tmpfs -o size=9m none ram")
    data = "--data disk/not/yet"
    expect(doctor(data), "ok kernel", "ok fuse", "ok filesystem", "skipped health")
    assert os.listdir("disk") == ["lost+found"]
    expect(doctor(data, "setarch --uname-2.6"), "error kernel Linux 2.6")
    expect(doctor(data, "setpriv --bounding-set -sys_admin"), "error fuse .*SYS_ADMIN")
    slow = "strace -fo /dev/null -e fdatasync -e inject=fdatasync:delay_enter=80000"
    expect(doctor(data, slow), "warning sync-latency")
    assert sh(f"{slow} polyfs doctor --strict {data}", check=False).returncode == 1
    expect(doctor("--data ram"), "error filesystem .*tmpfs", "warning .*only .* free")
    expect(doctor("--data image"), "error filesystem cannot write")
    sh("mount -o remount,barrier=0 disk")
    expect(doctor(data), "error filesystem .*nobarrier")
    sh("mount -o remount,barrier disk; mount --bind /dev/null /dev/fuse")
    report = doctor(f"{data} --waypoint 127.0.0.1")
    expect(report, "ok filesystem", "error fuse", "error reachability .*waypoint")
    assert "$ modprobe fuse" in sh(f"polyfs doctor {data}", check=False).stdout


def slow_proxy(port: int) -> None:
    """Forwards 127.0.0.2 to 127.0.0.1, with 40 ms of delay each way."""

    def forward(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                time.sleep(0.04)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)

    listener = socket.create_server(("127.0.0.2", port))
    while True:
        near = listener.accept()[0]
        with contextlib.suppress(OSError):
            far = socket.create_connection(("127.0.0.1", port))
            for ends in (near, far), (far, near):
                Thread(target=forward, args=ends, daemon=True).start()


def resolve(number: int, **addresses: str) -> None:
    """Sets how one node resolves the names of others."""
    names = (f"h{other}" for other in range(1, 5))
    lines = (f"{addresses.get(name, '127.0.0.1')} {name}\n" for name in names)
    Path(f"hosts{number}").write_text("".join(lines))


def cluster() -> None:
    os.environ["POLYFS_WAYPOINT"] = "127.0.0.1"
    start("polyfs", "waypoint", "--listen", "127.0.0.1")
    sh("mkdir n2; mount -t tmpfs -o size=4g none n2")
    for port in 7001, 7002:
        Thread(target=slow_proxy, args=[port], daemon=True).start()
    resolve(1, h2="127.0.0.2")
    resolve(2, h1="127.0.0.2")
    first = node(1, "--zone a --max-feature-level 10")
    node(2, "--zone a", "faketime --exclude-monotonic -f +90")
    third = node(3, "--zone b")
    report = settled()
    expect(
        report,
        "error filesystem node n2 is on tmpfs",
        r"warning clock-skew .* n2 is (89|90)\.\d s ahead",
        "warning round-trip .*from n1 to n2",
        r"warning zones .*zone a \(n1, n2\)",
        "warning versions .*held back by n1$",
        "warning plaintext",
    )
    codes = {it["code"] for it in report["checks"]}
    assert {"volatile_filesystem", "level_held_back", "no_secret"} <= codes, codes
    assert [it["may_fail"] for it in report["tolerance"]["zones"]] == [False, True]

    kill(third)
    report = doctor("--waypoint 127.0.0.1,127.0.0.9")
    expect(report, "error reachability node n3", "warning reachability waypoint")
    assert report["tolerance"]["summary"] == "No machine may fail now."

    resolve(2, h1="127.0.0.2", h3="127.0.0.9")
    resolve(3, h2="127.0.0.9")
    node(3, "")
    relayed = "warning reachability .*n1 relays"
    report = await_report(lambda it: has(it, relayed))
    assert not report["tolerance"]["nodes"][0]["may_fail"]

    first.kill()
    broken = "error reachability n2 cannot reach n3"
    report = await_report(lambda it: has(it, "error health .*not a quorum") and has(it, broken))
    expect(report, "error reachability node n1", "error filesystem node n2")


def on_terminal(words: str, *patterns: str) -> str:
    """Expects these bars on stderr, or none. Returns stdout."""
    screen, terminal = pty.openpty()
    process = subprocess.Popen(
        ["polyfs", *words.split()], stdout=subprocess.PIPE, stderr=terminal
    )
    os.close(terminal)
    drawn = b""
    with contextlib.suppress(OSError):
        while data := os.read(screen, 4096):
            drawn += data
    output, text = process.communicate()[0].decode(), drawn.decode()
    assert process.returncode == 0 and "\x1b" not in output, (words, output, text)
    for pattern in patterns:
        assert re.search(pattern.replace("BAR", "[█░]+"), text), (pattern, text)
    assert text.endswith("\x1b[2K") if patterns else not text, repr(text)
    passed(words)
    return output


def piped(words: str) -> str:
    done = sh(f"polyfs {words}")
    assert not done.stderr, done
    return done.stdout


def progress() -> None:
    sh("polyfs secret new >secret; mkdir m")
    os.environ.update(POLYFS_WAYPOINT="127.0.0.1", POLYFS_SECRET_FILE="secret")
    start("polyfs", "waypoint", "--listen", "127.0.0.1")
    nodes = [node(number, f"--zone z{number}") for number in range(1, 4)]
    report = settled()
    assert report["tolerance"]["exact"] and len(report["links"]) == 3
    expect(report, "ok clock-skew", "ok zones", "ok versions", "ok plaintext")
    expect(doctor("--data .", "env -u POLYFS_SECRET_FILE"), "error plaintext")
    nodes.append(node(4, "--zone z4"))
    start("polyfs", "mount", "m")
    sh("head -c 4M /dev/urandom | tee file >m/file; touch m/{1..20}; polyfs umount m")

    assert on_terminal("fsck", r"BAR \d+/\d+") == piped("fsck")
    assert json.loads(on_terminal("fsck --json"))["clean"]
    # A mount's `wait` in a shared file is not the flag of drain.
    Path("config").write_text('wait = "60s"\n')
    drain = "node drain n1 --wait --config config"
    output = on_terminal(drain, r"draining n1.* BAR ([1-9])/\1 replicas")
    assert json.loads(piped("status --json"))["nodes"][0]["replicas"] == 0
    assert output == piped(drain)
    settled()
    output = on_terminal(
        "scrub", r"BAR \d+/[1-9]\d* replicas", r"BAR \d+/[1-9]\d* groups"
    )
    piped("settings set scrub_rate 1Gbit/s")
    assert piped("settings get scrub_rate").strip() == "125MB/s"
    piped("settings set scrub_rate auto")
    assert "all is well" in output and "all is well" in piped("scrub")

    kill(*nodes)
    salvage = "salvage --data n2 --data n3 --to out"
    output = on_terminal(salvage, "reading data directories BAR", "syncing █+ 100%")
    sh("cmp file out/default/file; rm -r out")
    assert output == piped(salvage)
    preview = "recover --data n2 --dry-run"
    assert on_terminal(preview, "reading data directories BAR") == piped(preview)
    offline_json()
    on_terminal("recover --data n2 --yes", "rebuilding █+ 100%")


def offline_json() -> None:
    """With --json, stdout is one object, also after a failure."""

    def result(words: str, code: int = 0) -> Any:
        done = sh(f"polyfs {words} --json </dev/null", check=False)
        report = json.loads(done.stdout)
        assert done.returncode == code and report["done"] == (code == 0), done
        return report

    salvage = "salvage --data n2 n3 --to json-out"
    copied = result(salvage)
    assert copied["files"] > 0 and not copied["missing"], copied
    assert "not empty" in result(salvage, 1)["why"]
    assert result("recover --data n2 --export n2.report")["outcome"] == "exported"
    dry_run = result("recover --data n2 --dry-run")
    assert dry_run["outcome"] == "dry_run" and dry_run["preview"]["groups"], dry_run
    refused = result("recover --data n2", 1)
    assert "--yes" in refused["why"] and refused["preview"] == dry_run["preview"]


def main() -> None:
    isolate()
    os.environ.update(PATH=f"{Path.cwd()}:{os.environ['PATH']}", TERM="xterm")
    os.symlink(BINARY, "polyfs")
    for number in range(5):
        resolve(number)
    sh("touch log report; mount --bind hosts0 /etc/hosts; mount -t tmpfs none /dev/shm")
    try:
        {case.__name__: case for case in (host, cluster, progress)}[CASE]()
    except AssertionError:
        print(Path("log").read_text()[-2000:], *Path("report").read_text().split())
        raise


main()

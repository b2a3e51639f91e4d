"""Tests inotify events for other mounts' changes: notifications.py BINARY TOOLS CASE.

It runs as testkit/cluster.py describes. Programs watch the mount `a`, and changes go through `b`.
The case `mounted` uses existing mounts of those names.
"""

import contextlib
import ctypes
import json
import os
import random
import re
import select
import signal
import statistics
import struct
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable
from functools import partial
from pathlib import Path

from mirror_targets import start
from testkit.checks import passed
from testkit.cluster import (
    CASE,
    SIZES,
    TOOLS,
    Cluster,
    main,
    mount_at,
    run,
    until,
)
from testkit.commands import Process, sh, stop
from testkit.processes import worker

LIBC = ctypes.CDLL(None, use_errno=True)
KINDS = {
    0x2: "modify",
    0x4: "attrib",
    0x8: "close",
    0x40: "from",
    0x80: "to",
    0x100: "create",
    0x200: "delete",
    0x400: "delete-self",
    0x800: "move-self",
}
OVERFLOW = 0x4000
DELAYS: list[float] = []


def as_halves(event: str) -> str:
    """A rename between two regions may arrive as a delete and a create, in either order."""
    kind, _, path = event.partition(" ")
    return {"from": "delete", "to": "create"}.get(kind, kind) + " " + path


class Watcher:
    """An inotify instance. It shows each event as its kind and its path below `root`."""

    def __init__(self, root: str, *paths: str) -> None:
        self.root, self.fd = root, LIBC.inotify_init()
        self.paths: dict[int, str] = {}
        for path in paths:
            watch = LIBC.inotify_add_watch(
                self.fd, f"{root}/{path}".encode(), sum(KINDS)
            )
            assert watch >= 0, os.strerror(ctypes.get_errno())
            self.paths[watch] = path

    def read(self, timeout: float) -> list[str]:
        is_ready = select.select([self.fd], [], [], timeout)[0]
        data, events = os.read(self.fd, 1 << 20) if is_ready else b"", []
        while data:
            watch, mask, _, length = struct.unpack_from("iIII", data)
            assert not mask & OVERFLOW
            name = data[16 : 16 + length].rstrip(b"\0").decode()
            path = os.path.normpath(f"{self.paths[watch]}/{name}")
            events += [f"{kind} {path}" for bit, kind in KINDS.items() if mask & bit]
            data = data[16 + length :]
        return events

    def wait(self, *wanted: str, may_split: bool = False) -> list[str]:
        """Reads until these events have come, in this order. Returns all that came."""
        events: list[str] = []
        started = time.monotonic()
        while True:
            rest = iter(events)
            is_split = may_split and all(as_halves(it) in events for it in wanted)
            if is_split or all(event in rest for event in wanted):
                DELAYS.append(time.monotonic() - started)
                return events
            assert time.monotonic() - started < 60, (wanted, events)
            events += self.read(1)

    def expect(self, script: str, *wanted: str) -> list[str]:
        sh(script)
        return self.wait(*wanted)

    def close(self) -> None:
        os.close(self.fd)


def await_events(path: str, writable: str) -> None:
    """Waits until a mount follows the volume."""
    watcher = Watcher(path, ".")

    def has_event() -> list[str]:
        sh(f"touch {writable}/probe; rm {writable}/probe")
        return watcher.read(1)

    until("a first event", has_event)
    watcher.expect(f"mkdir {writable}/end; rmdir {writable}/end", "delete end")
    watcher.close()


def make_each_change(watcher: Watcher) -> None:
    paired = 0
    for script, *wanted in (
        ("echo 1 >d/f", "create d/f", "modify d/f", "close d/f"),
        ("echo 2 >>d/f", "modify d/f", "close d/f"),
        ("chmod 600 d/f", "attrib d/f"),
        ("mv d/f d/g", "from d/f", "to d/g"),
        ("mv d/g e/h", "from d/g", "to e/h"),
        ("cat ../a/e/h; echo 3 >new; mv new e/h", "to e/h"),
        ("mv e/h outside", "from e/h"),
        ("ln outside d/link", "create d/link"),
        ("ln -s x d/symlink", "create d/symlink"),
        ("mkdir d/sub", "create d/sub"),
        ("ls ../a/d/sub; mv d/sub e/sub", "from d/sub", "to e/sub"),
        ("rmdir e/sub", "delete e/sub"),
        ("cat ../a/d/link; rm d/link", "delete d/link"),
    ):
        sh(f"cd b; {script}")
        crosses = "mv " in script and script != "mv d/f d/g"
        events = watcher.wait(*wanted, may_split=crosses)
        paired += crosses and wanted[0] in events
    assert paired, "no rename between directories arrived as one"


def check_kinds() -> None:
    sh("mkdir b/d b/e; echo 1 >b/single")
    watcher = Watcher("a", "d", "e")
    make_each_change(watcher)
    assert os.listdir("a/d") == ["symlink"] and not os.listdir("a/e")
    assert Path("a/outside").read_text() == "3\n"
    passed("each kind of change in a watched directory")

    with open("b/d/log", "w") as file:
        print("line", file=file, flush=True)
        events = watcher.wait("modify d/log")
        assert "close d/log" not in events + watcher.expect("mkdir b/d/1", "create d/1")
    watcher.wait("close d/log")
    passed("a close follows the writer's close")

    single = Watcher("a", "single")
    single.expect("echo 2 >>b/single", "modify single", "close single")
    single.expect("ln b/single b/second; sleep 1; rm b/second", "attrib single")
    single.expect("mv b/single b/renamed", "move-self single")
    single.expect("rm b/renamed", "delete-self single")
    Watcher("a", "d/1").expect("touch b/d/1/f; rm -r b/d/1", "delete-self d/1")
    passed("a watched file is written, renamed and deleted")

    events = watcher.expect("echo 1 >a/d/own; sync a/d/own; mkdir b/d/2", "create d/2")
    events += watcher.expect("sleep 1; mkdir b/d/3", "create d/3")
    own = [event for event in events if event.endswith("own")]
    assert own == ["create d/own", "modify d/own", "close d/own"], own
    passed("local changes are not doubled")


def check_surroundings() -> None:
    sh("mkdir -p b/top/cwd b/top/point ro; mount -t tmpfs none a/top/point")
    sh("touch a/top/point/kept; mount --bind a/top ro; mount -o remount,bind,ro ro")
    Watcher("ro", ".").expect("echo 1 >b/top/f", "create f", "close f")
    passed("a read-only bind mount gets events")
    with Process(["sleep", "1000"], cwd="a/top/cwd", text=True) as resident:
        watcher = Watcher("a", ".", "top")
        watcher.expect("chmod 700 b/top/cwd b/top/point", "attrib top/cwd")
        watcher.expect("mv b/top b/there; mv b/there b/top", "from there")
        watcher.expect("mv b/top b/step; mv b/step b/moved", "from top", "to moved")
        watcher.expect("mkdir b/top", "create top")
        assert os.readlink(f"/proc/{resident.pid}/cwd").endswith("a/moved/cwd")
        resident.kill()
    assert os.listdir("a/moved/point") == ["kept"]
    sh("umount ro a/moved/point")
    passed("submounts and working directories survive")


def check_scopes() -> None:
    sh("mkdir b/inside b/private")
    Path("token").write_text(run("token create data"))
    secret = os.environ.pop("POLYFS_SECRET_FILE")
    scoped = mount_at("c", "--token-file token --subdir inside")
    os.environ["POLYFS_SECRET_FILE"] = secret
    await_events("c", "b/inside")
    script = "echo 1 >b/private/hidden; mv b/private/hidden b/inside/shown"
    events = Watcher("c", ".").expect(script, "to shown")
    assert all(event.endswith(" shown") for event in events), events
    stop(scoped)
    passed("a token's mount of a subdirectory gets the events of its tree")
    run("mount c --volume data --notify --read-only", 2, "--notify")
    run("volume set data --notify=false")
    assert not json.loads(run("volume show data --json"))["volume"]["notify"]
    plain, forced = mount_at("c", "--volume data"), mount_at("f", "--volume data --notify")
    watcher = Watcher("c", ".")
    await_events("f", "b")
    assert not watcher.read(1)
    run("volume set data --notify")
    assert json.loads(run("volume show data --json"))["volume"]["notify"]
    await_events("c", "b")
    stop(plain)
    stop(forced)
    passed("the volume's option turns events off, except on a mount with the flag")


def check_events() -> None:
    Path("secret").write_text(run("secret new"))
    os.environ["POLYFS_SECRET_FILE"] = "secret"
    Cluster(1)
    run("volume create data")
    mount_at("a", "--volume data")
    mount_at("b", "--volume data")
    await_events("a", "b")
    check_kinds()
    print(f"figure median delay {statistics.median(DELAYS):.2f} s")
    print(f"figure worst {max(DELAYS):.2f} s")
    check_surroundings()
    check_scopes()


def requests(operation: str) -> int:
    with urllib.request.urlopen("http://127.0.1.2:7780/metrics?scope=node") as page:
        pattern = rf'node_request_duration_seconds_count\{{.*"{operation}".*\}} (\d+)'
        return sum(map(int, re.findall(pattern, page.read().decode())))


def is_quiet() -> bool:
    before = requests("metadata_read")
    time.sleep(3)
    return requests("metadata_read") == before


def check_idle() -> None:
    Cluster(1, flags="--http 127.0.1.2:7780")
    run("volume create data --metadata deferred")
    mount_at("b", "--volume data")
    sh("mkdir -p b/build b/x/y; cd b; touch x/y/old; cd build; touch $(seq 300); sync .")
    keeper = mount_at("a", "--volume data")
    watcher, watched_at = Watcher("a", "build", "x/y"), time.monotonic()
    with open("b/x/y/old", "a") as file:
        print("line", file=file, flush=True)
        watcher.wait("modify x/y/old")
        until("an end of the queries", is_quiet)
    watcher.wait("close x/y/old")
    passed("an idle mount sends no query, even while it awaits a close")

    # The watcher's lookups have recalled a lease, which is then not requested for 10 s.
    time.sleep(max(0, watched_at + 11 - time.monotonic()))
    before = requests("metadata_write")
    events = watcher.expect("rm b/build/*; mkdir b/build/end", "create build/end")
    commits = requests("metadata_write") - before
    print(f"figure {commits} commits for 300 deferred deletes")
    assert sum(it.startswith("delete") for it in events) == 300 and commits < 100
    passed("its events leave another mount its directory leases")

    def has_thread() -> bool:
        command = ["ps", "-Lo", "comm=", str(worker(keeper.pid))]
        return "polyfs-events" in subprocess.check_output(command, text=True)

    until("the end of the thread", lambda: not has_thread())
    run("reload a")
    watcher.expect("echo 2 >>b/x/y/old", "modify x/y/old", "close x/y/old")
    os.kill(worker(keeper.pid), signal.SIGKILL)
    watcher.expect("sleep 1; chmod 600 b/x/y/old", "attrib x/y/old")
    passed("a new worker finds the watched directories")


def check_failover() -> None:
    cluster = Cluster(1, 3)
    mount_at("a")
    mount_at("b")
    watcher = Watcher("a", ".")
    for number, node in enumerate(cluster.nodes):
        # Its connections stay open, so only the next leader can wake the mount.
        node.send_signal(signal.SIGSTOP)
        watcher.expect(f"mkdir b/{number}", f"create {number}")
        node.send_signal(signal.SIGCONT)
        cluster.wait(lambda it: it["health"] == "ok")
    passed("a waiting mount gets its events from each new leader")


def content(path: str) -> bytes | None:
    try:
        return Path(path).read_bytes()
    except FileNotFoundError:
        return None


def change(rng: random.Random, names: list[str], model: dict[str, bytes]) -> None:
    """Makes one change through `b`, and the same in the model."""
    name, other = rng.sample(names, 2)
    kind = rng.choice(["write", "append", "replace", "rename", "remove"])
    data = rng.randbytes(rng.choice([10, 5000]))
    if kind == "rename" and name in model:
        os.rename(f"b/{name}", f"b/{other}")
        model[other] = model.pop(name)
    elif kind == "remove" and name in model:
        os.unlink(f"b/{name}")
        del model[name]
    elif kind == "replace":
        Path("b/staged").write_bytes(data)
        os.rename("b/staged", f"b/{name}")
        model[name] = data
    else:
        with open(f"b/{name}", "ab" if kind == "append" else "wb") as file:
            file.write(data)
        model[name] = (model.get(name, b"") if kind == "append" else b"") + data


def partition(_: Process) -> None:
    rule = "INPUT -d 127.0.1.2 -m mark --mark 1 -j DROP"
    sh(f"iptables -A {rule}; sleep 3; iptables -D {rule}")


def pause(keeper: Process) -> None:
    pid = worker(keeper.pid)
    os.kill(pid, signal.SIGSTOP)
    time.sleep(2)
    os.kill(pid, signal.SIGCONT)


FAULTS: list[Callable[[Process], object]] = [
    lambda keeper: os.kill(worker(keeper.pid), signal.SIGKILL),
    lambda _: run("reload a"),
    pause,
    partition,
]


def check_faults() -> None:
    """A watcher rereads only the reported paths. Each round must end with all right."""
    seed, rounds = map(int, SIZES)
    rng, model = random.Random(seed), dict[str, bytes]()
    Cluster(1)
    # The group identifies the packets of the watching mount.
    sh("iptables -t mangle -A OUTPUT -m owner --gid-owner 4242 -j MARK --set-mark 1")
    mount_at("b")
    sh("mkdir b/d b/e; echo 1 >b/steady")
    os.setgid(4242)
    keeper = mount_at("a")
    os.setgid(0)
    await_events("a", "b")
    names = [f"{directory}/{number}" for directory in "de" for number in range(12)]
    watcher, seen = Watcher("a", "d", "e"), dict[str, bytes | None]()
    strangers: list[object] = []

    def reread() -> None:
        due: set[str] = set()
        while True:
            for event in watcher.read(0.1):
                path = event.split()[1]
                due |= {it for it in names if path in (it, it[0])}
            for path in list(due):
                # A crash of the worker fails the calls that it had.
                with contextlib.suppress(OSError):
                    seen[path] = content(f"a/{path}")
                    due.remove(path)

    def look() -> None:
        """Only the replies to repeated calls have the time 0."""
        while True:
            with contextlib.suppress(OSError):
                found = os.stat(f"a/{random.choice(names)}")
                strangers.extend([found] * (found.st_mtime == 0))
            time.sleep(0.005)

    def times() -> dict[str, tuple[int, int]]:
        found = {it: os.stat(f"b/{it}") for it in [*model, "d", "e", "steady"]}
        return {it: (of.st_mtime_ns, of.st_ctime_ns) for it, of in found.items()}

    for target in reread, look:
        threading.Thread(target=target, daemon=True).start()
    for number in range(rounds):
        fault = threading.Timer(rng.random(), FAULTS[number % len(FAULTS)], [keeper])
        fault.start()
        for _ in range(60):
            change(rng, names, model)
            time.sleep(0.02)
        run("sync b")
        before = times()
        fault.join()
        try:
            until("the watcher", lambda: all(seen.get(n) == model.get(n) for n in names))
        finally:
            print("stale:", [it for it in names if seen.get(it) != model.get(it)])
        run("sync a")
        assert times() == before and not strangers, strangers
        assert all(content(f"b/{name}") == model.get(name) for name in names)
        assert sorted(os.listdir("b")) == ["d", "e", "steady"]
        passed(f"round {number} converges, and the watching mount changes nothing")
    run("fsck")


def check_traefik() -> None:
    def route(name: str) -> str:
        router = {"rule": f"Path(`/{name}`)", "service": "ping@internal"}
        return json.dumps({"http": {"routers": {name: router}}})

    def serves(name: str) -> bool:
        try:
            urllib.request.urlopen(f"http://127.0.0.1:8000/{name}").close()
        except OSError:
            return False
        return True

    os.mkdir("b/routes")
    Path("b/routes/1.yml").write_text(route("first"))
    traefik = start(
        f"{TOOLS}/bin/traefik",
        "--entrypoints.web.address=127.0.0.1:8000",
        "--providers.file.directory=a/routes",
        "--ping.manualrouting=true",
        "--global.checknewversion=false",
    )
    until("Traefik", lambda: serves("first"))
    Path("b/routes/2.yml").write_text(route("added"))
    until("a new route", lambda: serves("added"))
    Path("b/staged").write_text(route("replaced"))
    os.rename("b/staged", "b/routes/1.yml")
    until("a replaced route", lambda: serves("replaced") and not serves("first"))
    os.unlink("b/routes/2.yml")
    until("a removed route", lambda: not serves("added"))
    traefik.kill()
    passed("Traefik follows new, replaced and deleted routes")


def check_rsyslog() -> None:
    def has_shipped(last: int) -> bool:
        lines = Path("shipped").read_text().split()
        return lines == [str(number) for number in range(last + 1)]

    here = Path.cwd()
    sh("mkdir b/logs spool; echo 0 >b/logs/app.log")
    Path("rsyslog.conf").write_text(f"""global(workDirectory="{here}/spool")
        module(load="imfile" mode="inotify")
        input(type="imfile" file="{here}/a/logs/app.log" tag="app" ruleset="ship")
        template(name="line" type="string" string="%msg%\\n")
        ruleset(name="ship") {{ action(type="omfile" file="{here}/shipped" template="line") }}
        action(type="omfile" file="{here}/rsyslog.log")""")
    program = f"{TOOLS}/rsyslog/usr/sbin/rsyslogd"
    (modules,) = Path(TOOLS).glob("rsyslog/usr/lib/*/rsyslog")
    rsyslog = start(program, f"-nf{here}/rsyslog.conf", "-iNONE", f"-M{modules}")
    for last, script in (
        (0, "true"),
        (10, "for n in $(seq 10); do echo $n >>app.log; done"),
        (15, "mv app.log app.log.1; seq 11 15 >app.log"),
        (20, "seq 16 20 >>app.log"),
    ):
        sh(f"cd b/logs; {script}")
        until(script, partial(has_shipped, last))
    rsyslog.kill()
    passed("rsyslog ships each line once, through a rotation")


def check_node() -> None:
    def has_shown(word: str) -> bool:
        return word in Path("server.log").read_text().split()

    program = """const fs = require('fs')
        const show = () => { try { console.log(`${fs.readFileSync('a/app/config')}`) } catch {} }
        fs.watch('a/app', show); show()"""
    sh("mkdir b/app; echo first >b/app/config")
    node = start("node", "-e", program)
    for word, script in (
        ("first", "true"),
        ("written", "echo written >config"),
        ("replaced", "echo replaced >../staged; mv ../staged config"),
    ):
        sh(f"cd b/app; {script}")
        until(script, partial(has_shown, word))
    node.kill()
    passed("Node's fs.watch sees a write and a replacement")


def check_programs() -> None:
    Cluster(1)
    mount_at("a")
    mount_at("b")
    await_events("a", "b")
    check_node()
    check_rsyslog()
    check_traefik()


if __name__ == "__main__":
    if CASE == "mounted":
        await_events("a", "b")
        check_kinds()
        check_surroundings()
    else:
        main(check_events, check_idle, check_failover, check_faults, check_programs)

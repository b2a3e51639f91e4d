"""Real Docker engines for tests, each in its own network, mount, UTS and PID namespaces.

The calling script is the first process of new PID, mount and network namespaces, so no
packet leaves it and all hosts end with it. Its working directory holds polyfs.tar.

With POLYFS_DOCKER_ROOT, the hosts run the Docker that is unpacked there, and have disks that
lose their unsynced writes at a power-off.
"""

import contextlib
import json
import os
import signal
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from docker_disks import Disk

STACKS = Path(__file__).resolve().parents[3] / "docker"
WORK = Path.cwd()
CGROUP = f"polyfs-test-{uuid.uuid4()}"
STARTED = time.monotonic()
DOCKER_ROOT = os.environ.get("POLYFS_DOCKER_ROOT", "")
ENVIRONMENT = {
    "PATH": (DOCKER_ROOT and f"{DOCKER_ROOT}/clients:")
    + "/usr/sbin:/usr/bin:/sbin:/bin",
    "DOCKER_ROOT": DOCKER_ROOT,
    "HOME": str(WORK),
    "POLYFS_NO_SECRET": "1",
    "POLYFS_WAYPOINT_STATE": "/dev/null",
    "DOCKER_SERVICE_PREFER_OFFLINE_IMAGE": "1",
    "COMPOSE_HTTP_TIMEOUT": "180",
}
SWITCH = """
mount --make-rshared /
ip link set lo up
ip link add switch type bridge
ip addr add 10.77.0.254/24 dev switch
ip link set switch up
filter=/proc/sys/net/bridge/bridge-nf-call-iptables
[ ! -e $filter ] || echo 0 >$filter
"""
# A host's first process. Like systemd, it restarts the engine.
INIT = """
hostname host$1
mount -t tmpfs run /run
mount --bind etc /etc/docker
mount --bind lib /var/lib
# The file may be a link into /run.
resolver=$(readlink -m /etc/resolv.conf)
case $resolver in /run/*) install -D /dev/null $resolver ;; esac
mount --bind etc/resolv.conf $resolver
[ -z "$DOCKER_ROOT" ] || mount --bind "$DOCKER_ROOT/usr" /usr
mount --make-rshared /
echo started
exec >&2
read -r connected
ip link set lo up
ip link set eth0 up
ip addr add 10.77.0.$1/24 dev eth0
ip route add default via 10.77.0.254
while :; do dockerd $2 || sleep 1; done
"""
Done = subprocess.CompletedProcess[str]


def attempt(script: str, **variables: str) -> Done:
    return subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        env=ENVIRONMENT | variables,
        input="",
        capture_output=True,
        text=True,
        timeout=400,
        check=False,
    )


def output(done: Done) -> str:
    assert done.returncode == 0, done
    return done.stdout.strip()


def sh(script: str) -> str:
    return output(attempt(script))


def passed(check: str) -> None:
    print(f"ok {time.monotonic() - STARTED:.0f}s {check}", flush=True)


def until(what: str, condition: Callable[[], object], limit: float = 240) -> None:
    deadline = time.monotonic() + limit
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(1)
    passed(what)


@contextlib.contextmanager
def timed(what: str, limit: float = float("inf")) -> Iterator[None]:
    started = time.monotonic()
    yield
    took = time.monotonic() - started
    print(f"figure {what} {took:.1f} s", flush=True)
    assert took <= limit, f"{what} took {took:.1f} s, more than {limit} s"


def stop_descendants(pid: int) -> Iterator[int]:
    for task in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for child in map(int, task.read_text().split()):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(child, signal.SIGSTOP)
                    yield child
                yield from stop_descendants(child)


@contextlib.contextmanager
def frozen(init: int) -> Iterator[None]:
    """Stops a host's processes. Its kernel keeps all connections open."""
    stopped = [*stop_descendants(init), *stop_descendants(init)]
    yield
    for pid in reversed(stopped):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


class Host:
    def __init__(self, number: int, flags: str, has_disk: bool = False) -> None:
        self.number, self.address = number, f"10.77.0.{number}"
        self.name = f"host{number}"
        self.home = WORK / self.name
        self.state = self.home / "lib/polyfs-docker"
        self.flags = (
            f"{flags} --cgroup-parent /{CGROUP} --exec-opt native.cgroupdriver=cgroupfs"
        )
        self.machine: subprocess.Popen[bytes] | None = None
        self.pid = 0
        sh(f"mkdir -p {self.name}/{{etc,lib}}")
        self.disk = Disk(self.home / "lib") if has_disk or DOCKER_ROOT else None
        (self.home / "etc/resolv.conf").write_text("nameserver 10.77.0.254\n")

    def power_on(self) -> None:
        unshare = ["unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child"]
        unshare.append("--propagation=slave")  # Or it would pin the other hosts' disks.
        with open(self.home / "engine.log", "ab") as log:
            self.machine = machine = subprocess.Popen(
                [*unshare, "bash", "-euc", INIT, "init", str(self.number), self.flags],
                cwd=self.home,
                env=ENVIRONMENT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        assert machine.stdin and machine.stdout and machine.stdout.readline()
        self.pid = int(sh(f"cat /proc/{machine.pid}/task/*/children"))
        peer = f"name eth0 address 02:00:00:77:00:{self.number:02} netns {self.pid}"
        sh(f"ip link add {self.name} up master switch type veth peer {peer}")
        machine.stdin.write(b"\n")
        machine.stdin.close()

    def power_off(self) -> None:
        """Cuts the link first, so peers see no reset. Only a `Disk` loses writes."""
        if self.machine:
            attempt(f"ip link del {self.name}")
            if self.disk:
                self.disk.fail()
            if self.pid:
                os.kill(self.pid, signal.SIGKILL)
            self.machine.wait(120)
            self.machine, self.pid = None, 0
            if self.disk:
                self.disk.recover()

    def await_engine(self) -> None:
        until(f"{self.name} has booted", lambda: self.poll("docker version"))

    def attempt(self, script: str) -> Done:
        """Runs a script in which `docker` uses this host's engine, and `polyfs` its cluster."""
        functions = f"""on_host() {{ nsenter -t {self.pid} -m -n -p -u "$@"; }}
            polyfs() {{ on_host /var/lib/polyfs-docker/polyfs "$@"; }}
        """
        socket = f"unix:///proc/{self.pid}/root/run/docker.sock"
        return attempt(functions + script, DOCKER_HOST=socket, STACKS=str(STACKS))

    def sh(self, script: str) -> str:
        return output(self.attempt(script))

    def poll(self, script: str) -> str:
        """Returns the output, or nothing if the script fails."""
        done = self.attempt(script)
        return "" if done.returncode else done.stdout.strip()

    def refuses(self, script: str, reason: str) -> None:
        done = self.attempt(script)
        assert done.returncode and reason in done.stderr, done
        passed(f"refused: {script[:80]}")

    def status(self) -> Any:
        return json.loads(self.attempt("polyfs status --json").stdout or "{}")

    def agent_is_healthy(self) -> bool:
        return bool(self.poll("docker ps -q -f name=agent -f health=healthy"))

    def processes(self, *words: str) -> list[int]:
        """The processes of this host and its plugin that have all these arguments."""
        found = []
        namespace = os.readlink(f"/proc/{self.pid}/ns/pid")
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                arguments = (process / "cmdline").read_text().split("\0")
                is_here = os.readlink(process / "ns/pid") == namespace
                if is_here and set(words) <= {os.path.basename(a) for a in arguments}:
                    found.append(int(process.name))
        return found

    def kill(self, *words: str, how: int = signal.SIGKILL) -> None:
        [pid] = self.processes(*words)
        os.kill(pid, how)

    def load_images(self) -> None:
        self.await_engine()
        self.sh("docker load -i polyfs.tar; tar c -C app . | docker import - app")
        self.sync()

    def sync(self) -> None:
        """Docker does not sync images, so an early power-off would damage them."""
        if self.disk:
            sh(f"sync -f {self.name}/lib")


def build_app() -> None:
    """An image with busybox, flock, and a directory for Docker to copy into an empty volume."""
    sh("""mkdir -p app/{bin,seed}; cp /bin/busybox app/bin
        for name in $(busybox --list); do [ -e app/bin/$name ] || ln -s busybox app/bin/$name; done
        cp -L --parents -t app /usr/bin/flock $(ldd /usr/bin/flock | grep -o '/lib[^ ]*')
        echo seeded >app/seed/file; chown -R 999:999 app/seed; chmod 700 app/seed""")


@contextlib.contextmanager
def network(
    count: int, flags: str = "", has_disks: bool = False
) -> Iterator[list[Host]]:
    """Yields hosts on one switch, all powered off."""
    assert os.getpid() == 1, "run this under `unshare --net --pid --mount-proc --fork`"
    sh(SWITCH)
    build_app()
    hosts = [Host(number + 1, flags, has_disks) for number in range(count)]
    try:
        yield hosts
    except BaseException:
        print(attempt("tail -n 3 host*/{engine,lib/polyfs-docker/plugin}.log").stdout)
        raise
    finally:
        for host in hosts:
            host.disk = None
            host.power_off()
        attempt(f"find /sys/fs/cgroup/{{,*/}}{CGROUP} -type d -delete")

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
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from testkit.checks import passed
from testkit.commands import Done
from testkit.disks import Disk
from testkit.machines import (
    CGROUP,
    DOCKER_ROOT,
    ENVIRONMENT,
    Machine,
    attempt,
    create_switch,
    sh,
    until,
)
from testkit.processes import command_lines

STACKS = Path(__file__).resolve().parents[3] / "docker"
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


class Host(Machine):
    def __init__(self, number: int, flags: str, has_disk: bool = False) -> None:
        super().__init__("host", number)
        self.state = self.home / "lib/polyfs-docker"
        self.flags = (
            f"{flags} --cgroup-parent /{CGROUP} --exec-opt native.cgroupdriver=cgroupfs"
        )
        sh(f"mkdir -p {self.name}/{{etc,lib}}")
        self.disk = Disk(self.home / "lib") if has_disk or DOCKER_ROOT else None
        (self.home / "etc/resolv.conf").write_text("nameserver 10.77.0.254\n")

    def power_on(self) -> None:
        unshare = ["unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child"]
        unshare.append("--propagation=slave")  # Or it would pin the other hosts' disks.
        init = ["bash", "-euc", INIT, "init", str(self.number), self.flags]
        self.boot(*unshare, *init, log="engine.log", env=ENVIRONMENT)
        self.connect()

    def await_engine(self) -> None:
        until(f"{self.name} has booted", lambda: self.poll("docker version"))

    def attempt(self, script: str) -> Done:
        """Runs a script in which `docker` uses this host's engine, and `polyfs` its cluster."""
        functions = f"""on_host() {{ nsenter -t {self.pid} -m -n -p -u "$@"; }}
            polyfs() {{ on_host /var/lib/polyfs-docker/polyfs "$@"; }}
        """
        socket = f"unix:///proc/{self.pid}/root/run/docker.sock"
        return attempt(functions + script, DOCKER_HOST=socket, STACKS=str(STACKS))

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
        for pid, arguments in command_lines():
            with contextlib.suppress(OSError):
                is_here = os.readlink(f"/proc/{pid}/ns/pid") == namespace
                if is_here and set(words) <= {os.path.basename(a) for a in arguments}:
                    found.append(pid)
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
    create_switch()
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

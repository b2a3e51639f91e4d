"""No cluster is open unless its operator says so: closed.py CASE BINARY [OLD_BINARY].

Runs in an empty directory, as the first process of new PID, mount and network namespaces.
Each machine has its own address, /etc/polyfs and /var/lib.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from typing import Any

from strangers import NOBODY, PRIVATE, check_closed
from testkit.checks import passed
from testkit.commands import Done, is_healthy, isolate, logs_on_failure, output, start
from testkit.machines import (
    ENVIRONMENT,
    WORK,
    attempt,
    create_switch,
    sh,
    until,
)

SECRET = "/etc/polyfs/secret"
SMALL = "--capacity 1GiB --headroom 0"
BOOT = """
hostname host$0; ip link set lo up; cd host$0
mount -t tmpfs -o mode=755 run /run; mkdir /run/upper /run/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc
rm -rf /etc/polyfs; mount --bind lib /var/lib
cat /proc/sys/kernel/random/uuid >/run/id; mount --bind /run/id /proc/sys/kernel/random/boot_id
echo started; exec sleep infinity
"""
# Exits at the first failed call. It holds a descriptor and a lock throughout.
WRITER = """
mkdir m/$HOSTNAME; exec 3>>m/$HOSTNAME/log; flock 3; n=0
until [ -e stop ]; do
    n=$((n + 1)); echo $n >&3; echo $n >m/$HOSTNAME/new; sync m/$HOSTNAME/{log,new}
    mv m/$HOSTNAME/{new,count}; [ "$(cat m/$HOSTNAME/count)" = $n ]; echo $n; sleep 0.1
done
"""


class Machine:
    def __init__(self, number: int, binary: str) -> None:
        self.name, self.address = f"host{number}", f"10.77.0.{number}"
        self.home = WORK / self.name
        self.variables = {"PATH": f"{self.home}/bin:{ENVIRONMENT['PATH']}"}
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        sh(f"mkdir -p {self.name}/{{bin,lib,m}}")
        self.install(binary)
        unshare = ["unshare", "--net", "--uts", "--mount", "bash", "-ec"]
        self.pid = start(*unshare, BOOT, number, log=None).pid
        sh(
            f"ip link add {self.name} up master switch type veth peer eth0 netns {self.pid}"
        )
        self.sh(f"ip address add {self.address}/24 dev eth0; ip link set eth0 up")

    def install(self, binary: str) -> None:
        sh(f"ln -sfn {binary} {self.name}/bin/polyfs")

    def command(self, script: str, user: str = "") -> list[str]:
        """Its environment has none of the harness's settings."""
        enter = f"nsenter -t {self.pid} -n -u -m {user} env -i -C {self.home}".split()
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        return [*enter, *variables, "bash", "-euo", "pipefail", "-c", script]

    def attempt(self, script: str, user: str = "") -> Done:
        return attempt(shlex.join(self.command(script, user)))

    def sh(self, script: str, user: str = "") -> str:
        return output(self.attempt(script, user))

    def refuses(self, script: str, *reasons: str, user: str = "") -> None:
        done = self.attempt(f"timeout 60 {script}", user)
        assert done.returncode in (1, 2), done
        assert all(it in done.stderr for it in reasons), done

    def log(self, name: str) -> str:
        return (self.home / f"{name}.log").read_text()

    def spawn(self, name: str, script: str) -> None:
        with open(self.home / f"{name}.log", "wb") as log:
            words = self.command(script)
            self.servers[name] = subprocess.Popen(words, stdout=log, stderr=log)

    def await_line(self, name: str, start: str) -> None:
        def is_printed() -> object:
            assert self.servers[name].poll() is None, self.log(name)
            return re.search(f"(?m)^{start}", self.log(name))

        until(f"{name} on {self.name}: {start}", is_printed)

    def start(self, words: str, line: str = "") -> None:
        """Starts `polyfs WORDS` under the name of its command, and waits for a line of its output."""
        name = words.split()[0]
        self.spawn(name, f"exec polyfs {words}")
        if line:
            self.await_line(name, line)

    def stop(self, name: str) -> None:
        self.servers[name].terminate()
        assert self.servers[name].wait(120) == 0, self.log(name)

    def status(self) -> Any:
        return json.loads(self.attempt("polyfs status --json").stdout or "{}")

    def await_health(self, count: int) -> None:
        until(f"{count} nodes are healthy", lambda: is_healthy(self.status(), count))

    def store(self) -> None:
        self.sh(f"""(umask 077; echo {PRIVATE} >m/{PRIVATE}); sync m/{PRIVATE}
            polyfs volume create {PRIVATE}; polyfs volume export default | grep -ac {PRIVATE}""")

    def copy_secret(self, other: "Machine") -> None:
        other.sh(f"mkdir -p /etc/polyfs; cat /proc/{self.pid}/root{SECRET} >{SECRET}")

    def check_closed(self, what: str) -> None:
        check_closed(what, self.pid, self.address)


def up() -> None:
    first, second = Machine(1, BINARY), Machine(2, BINARY)
    first.start(f"up m --headroom 0 --http {first.address}", "mounted")
    first.store()
    first.check_closed("up")
    [token] = re.findall(r"http://10.77.0.1:7780/#token=(\S+)", first.log("up"))
    api = f"--noproxy '*' -H 'Authorization: Bearer {token}' {first.address}:7780/api/status"
    until("the link logs in", lambda: PRIVATE in attempt(f"curl -s {api}").stdout)
    first.refuses("cat up.log", "denied", user=NOBODY)
    first.stop("up")

    first.start(f"up m --headroom 0 --listen {first.address}", "mounted")
    second.variables["POLYFS_WAYPOINT"] = first.address
    node = f"node --data /var/lib/polyfs --listen {second.address} {SMALL}"
    for words in node, "waypoint --listen 0.0.0.0":
        second.refuses(f"polyfs {words}", f"secret new > {SECRET}", "--no-secret")
    assert not second.sh("ls -A /var/lib; ls -d /etc/polyfs || true")
    first.copy_secret(second)
    second.start(node, "ready")
    second.start("mount m", "mounted")
    assert second.sh(f"cat m/{PRIVATE}") == PRIVATE
    first.check_closed("up --listen")
    second.check_closed("node")
    for command in "reload", "trace":
        second.refuses(f"../polyfs {command} m", "root", user=NOBODY)

    second.stop("mount")
    first.stop("up")
    first.start(f"waypoint --listen {first.address} --no-secret", "ready")
    second.refuses("polyfs volume list", "had this one earlier")
    passed("a command refuses an open server in the place of its cluster")


def loopback() -> None:
    machine = Machine(1, BINARY)
    node = f"node --listen 127.0.0.1 --waypoint 127.0.0.1 {SMALL}"
    machine.start("mount m --waypoint 127.0.0.1 --wait 5min")
    machine.start("waypoint --listen 127.0.0.1")
    machine.start(f"{node} --data /var/lib/polyfs", "ready")
    machine.await_line("mount", "mounted")
    machine.store()
    machine.check_closed("a cluster on loopback")
    machine.sh(f"polyfs token create {PRIVATE} >token; mkdir guest")
    machine.sh("polyfs mount guest --token-file token --daemon; polyfs umount guest")
    for name in "mount", "node", "waypoint":
        machine.stop(name)

    machine.start("waypoint --listen 127.0.0.1", "ready")
    machine.start(f"{node} --data new")
    until("a new node waits", lambda: "waypoint forget" in machine.log("node"))
    assert "ready" not in machine.log("node").split()
    machine.stop("node")

    machine.variables["POLYFS_WAYPOINT"] = machine.address
    flags = f"--listen {machine.address} --serve-waypoint --no-secret {SMALL}"
    machine.start(f"node --data open {flags}", "ready")
    assert not Machine(2, BINARY).attempt("polyfs volume list --node 10.77.0.1").stderr
    assert "not authenticated" in machine.attempt("polyfs volume list").stderr
    assert "no_secret" in machine.status()["warning_codes"]
    machine.refuses("polyfs token create default", "need a cluster with a secret")
    machine.refuses(f"polyfs volume list --secret-file {SECRET}", "without a secret")
    passed(
        "--no-secret opens a cluster, and a command with a default secret warns of it"
    )


def upgrade() -> None:
    """The steps of the changelog for an open cluster of 0.4.0."""
    machines = [Machine(number, sys.argv[3]) for number in range(1, 5)]
    *nodes, client = machines
    first = nodes[0]

    def start_node(machine: Machine, line: str) -> None:
        flags = f"--listen {machine.address} --serve-waypoint {SMALL}"
        machine.start(f"node --data /var/lib/polyfs {flags}", line)

    def await_writes() -> None:
        for it in first, client:
            it.await_line("writer", f"{len(it.log('writer').split()) + 20}$")

    for it in machines:
        it.variables["POLYFS_WAYPOINT"] = ",".join(it.address for it in nodes)
    for it in nodes:
        start_node(it, "")
    first.await_health(3)
    for it in first, client:
        it.start("mount m", "mounted")
        it.spawn("writer", WRITER)
    first.store()

    first.sh(f"mkdir -p /etc/polyfs; umask 077; polyfs secret new >{SECRET}")
    for it in machines[1:]:
        first.copy_secret(it)
    for it in machines:
        it.install(BINARY)
    first.sh("polyfs reload m")
    for it in nodes:
        await_writes()
        first.refuses("polyfs secure", "uses plaintext")
        it.sh(f"polyfs node ok-to-stop {it.address} --wait")
        it.stop("node")
        start_node(it, "ready")
        first.await_health(3)
    await_writes()
    first.refuses("polyfs secure", "uses plaintext")
    client.sh(f"chmod 600 {SECRET}; polyfs reload m")
    until("it is secured", lambda: not first.attempt("polyfs secure").returncode)
    await_writes()
    nodes[1].stop("node")
    start_node(nodes[1], "ready")
    for it in nodes:
        it.check_closed(it.name)
    for writer, reader in (first, client), (client, first):
        writer.sh("touch stop")
        assert writer.servers["writer"].wait(120) == 0, writer.log("writer")
        assert reader.sh(f"cat m/{writer.name}/log") == writer.log("writer").strip()
    first.sh("polyfs fsck")
    passed("no call has failed")
    upgrade_up()
    upgrade_loopback()


def upgrade_up() -> None:
    machine = Machine(5, sys.argv[3])
    machine.start("up m --headroom 0", "mounted")
    machine.store()
    machine.stop("up")
    machine.install(BINARY)
    machine.start("up m --headroom 0", "mounted")
    assert machine.sh(f"cat m/{PRIVATE}") == PRIVATE
    machine.check_closed("an existing up")


def upgrade_loopback() -> None:
    machine = Machine(6, sys.argv[3])
    node = f"node --data /var/lib/polyfs --listen 127.0.0.1 --serve-waypoint {SMALL}"
    machine.start(node, "ready")
    machine.start("mount m --waypoint 127.0.0.1", "mounted")
    machine.store()
    machine.install(BINARY)
    machine.stop("node")
    machine.start(node, "ready")
    machine.sh("echo old >m/file; sync m/file")
    machine.check_closed("a cluster on loopback, while root's old mount works,")
    machine.sh("polyfs reload m")
    secure = "polyfs secure --waypoint 127.0.0.1"
    until("it is secured", lambda: not machine.attempt(secure).returncode)
    machine.sh("echo new >m/file; sync m/file")


if __name__ == "__main__":
    isolate()
    os.umask(0o022)
    BINARY = sys.argv[2]
    # Another user may be unable to reach the original.
    shutil.copy(BINARY, "polyfs")
    create_switch()
    with logs_on_failure("host*/*.log", 5):
        {"up": up, "loopback": loopback, "upgrade": upgrade}[sys.argv[1]]()

"""Runs the commands of docs/guides/vpn.md on six hosts: vpn.py REPLICAS BINARY REPOSITORY.

Runs in an empty directory, as the first process of new PID, mount and network
namespaces. Each host is a further network namespace with a TUN device, and this
process routes and shapes their packets, so the kernel needs no netem.
"""

import contextlib
import fcntl
import heapq
import json
import os
import re
import select
import struct
import subprocess
import threading
import time
from pathlib import Path
from sys import argv
from typing import Any

from testkit.checks import Poller
from testkit.commands import Process, isolate, logs_on_failure, spawn, start

REPLICAS, BINARY, REPOSITORY = argv[1:]
BYTES_PER_SECOND = 1_250_000
ONE_WAY_SECONDS = 0.03
QUEUE_SECONDS = 0.5
FILE_BYTES = 80 << 20
SENT_MAX = 1.3
LOG = "warn,openraft=error,polyfs_raft::network=info"
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
until = Poller(180, 1, reports=True)


def guide(heading: str) -> str:
    """The commands of a section."""
    text = Path(REPOSITORY, "docs/guides/vpn.md").read_text()
    section = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"```sh\n(.*?)\n```", section, re.DOTALL)
    assert blocks, heading
    return "\n".join(blocks)


class Host:
    """A network namespace, and a directory that stands for its root."""

    def __init__(self, number: int) -> None:
        self.name, self.address = f"home{number}", f"10.8.0.{number}"
        self.root = Path(self.name).absolute()
        self.root.mkdir()
        self.sent, self.busy_until, self.is_online = 0, 0.0, True
        self.tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(self.tun, TUNSETIFF, struct.pack("16sH22x", b"vpn", IFF_TUN_NO_PI))
        self.holder = start("unshare", "--net", "sh", "-c", "echo; exec sleep infinity", log=None)
        subprocess.check_call(f"ip link set vpn netns {self.holder.pid}".split())
        self.run(f"ip address add {self.address}/24 dev vpn; ip link set lo up")
        self.run("ip link set vpn mtu 1420 txqueuelen 5000 up")

    def command(self, script: str) -> list[str]:
        own = f"ADDRESS={self.address} ZONE={self.name}"
        script = re.sub("ADDRESS=.*", own, guide("Addresses")) + "\n" + script
        script = re.sub(r"(?<=[ =])(~|(?=/(etc|mnt|var)/))", str(self.root), script)
        return ["nsenter", "-n", "-t", str(self.holder.pid), "bash", "-euc", script]

    def run(self, script: str) -> str:
        return subprocess.check_output(self.command(script), text=True, timeout=300)

    def start(self, script: str) -> Process:
        return spawn(*self.command("exec " + script.removesuffix("&")), log=self.root / "log")

    def log(self) -> str:
        path = self.root / "log"
        return path.read_text() if path.exists() else ""

    def status(self) -> Any:
        return json.loads(self.run("polyfs status --json || true"))


class Router:
    """Limits each host's uplink, delays packets, and counts them with IP headers."""

    def __init__(self, hosts: list[Host]) -> None:
        self.hosts = {bytes(map(int, it.address.split("."))): it for it in hosts}
        self.rate = BYTES_PER_SECOND
        self.packets: list[tuple[float, int, bytes]] = []
        threading.Thread(target=self.route, daemon=True).start()

    def receive(self, host: Host) -> None:
        packet, now = os.read(host.tun, 2048), time.monotonic()
        host.sent += len(packet)
        to = self.hosts.get(packet[16:20])
        is_full = host.busy_until > now + QUEUE_SECONDS
        if to and to.is_online and host.is_online and not is_full:
            host.busy_until = max(host.busy_until, now) + len(packet) / self.rate
            due = host.busy_until + ONE_WAY_SECONDS
            heapq.heappush(self.packets, (due, to.tun, packet))

    def route(self) -> None:
        # A router that waits for a CPU would add delay.
        with contextlib.suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), -15)
        by_tun = {host.tun: host for host in self.hosts.values()}
        while True:
            for tun in select.select(by_tun, [], [], 0)[0]:
                with contextlib.suppress(BlockingIOError):
                    while True:
                        self.receive(by_tun[tun])
            while self.packets and self.packets[0][0] <= time.monotonic():
                os.write(*heapq.heappop(self.packets)[1:])
            time.sleep(0.002)


class Homes:
    """The hosts that run the nodes."""

    def __init__(self, hosts: list[Host]) -> None:
        self.hosts = hosts
        self.results: list[tuple[float, str]] = []
        for host in hosts[:3]:
            host.start(guide("Waypoints"))
        self.nodes = {host: host.start(guide("Nodes and zones")) for host in hosts}
        until("five nodes in five zones", lambda: self.is_healthy(3))
        if REPLICAS == "5":
            hosts[0].run(guide("Replicas"))
            until("five replicas", lambda: self.is_healthy(5))
        hosts[0].run(guide("Erasure coding"))
        # Keeps the traffic and the leader transfers of rebalancing out of the figures.
        hosts[0].run("polyfs settings set region_size 16GiB")

    def is_healthy(self, replicas: int) -> bool:
        status = self.hosts[0].status()
        nodes = status["nodes"]
        return (
            status["health"] == "ok"
            and not status["moves"]
            and {node["zone"] for node in nodes} == {it.name for it in self.hosts}
            and sum(node["replicas"] > 1 for node in nodes) >= replicas
        )

    def leader(self) -> Host:
        busiest = max(self.hosts[0].status()["nodes"], key=lambda it: it["leaders"])
        return next(host for host in self.hosts if host.name == busiest["zone"])

    def terms(self) -> set[tuple[str, str]]:
        """Each group and term in which a vote was requested."""
        logs = "".join(host.log() for host in self.hosts)
        return set(re.findall(r"requesting a vote group=(\w+) term=(\d+)", logs))

    def transfers(self) -> int:
        """After five minutes, leaders leave a slow uplink for an unmeasured one."""
        events = json.loads(self.hosts[0].run("polyfs events --json"))
        planned = (it for it in events if it["why_code"] == "leader_slow_uplink")
        return sum(1 + it["more"] for it in planned)

    def copy(self, name: str, writer: Host, kill: bool = False) -> Host:
        """Writes a file. Returns the follower that forwarded most at first."""
        writer.run(guide("Mounting with a disk cache"))
        followers = set(self.hosts) - {self.leader(), writer}
        before = {host: host.sent for host in self.hosts}

        def sent(host: Host) -> float:
            return (host.sent - before[host]) / FILE_BYTES

        transfers, terms, began = self.transfers(), self.terms(), time.monotonic()
        copy = writer.start(f"dd if=source of=/mnt/shared/{name} bs=1M conv=fsync")
        until("a follower forwards", lambda: max(map(sent, followers)) > 0.15)
        forwarder = max(followers, key=sent)
        if kill:
            assert copy.poll() is None, "the copy ended before the kill"
            self.nodes[forwarder].kill()
        assert copy.wait(400) == 0, "the copy failed"
        percent = 100 * FILE_BYTES / BYTES_PER_SECOND / (time.monotonic() - began)
        writer.run("polyfs sync /mnt/shared; polyfs umount /mnt/shared")
        # The end of the chain is still receiving.
        time.sleep(10)
        text = f"{name}: {sent(writer):.2f} at {percent:.0f}% of the link"
        print(text, [round(sent(host), 2) for host in self.hosts], flush=True)
        assert 1 <= sent(writer) <= SENT_MAX, text
        terms, planned = self.terms() - terms, self.transfers() - transfers
        assert len(terms) <= planned, f"{planned} transfers do not explain {terms}"
        self.results.append((sent(writer), text))
        return forwarder


def work_offline(laptop: Host, other: Host) -> None:
    local, shared = laptop.root / "shared", other.root / "mnt/shared"
    (shared / "online").write_text("from the cluster")
    laptop.start(guide("Machines that are often offline"))
    until("the mirror has the volume's file", (local / "online").exists)
    laptop.is_online = False
    (local / "offline").write_text("from the laptop")
    time.sleep(15)
    assert other.status()["health"] == "ok" and not (shared / "offline").exists()
    laptop.is_online = True
    until("offline work is merged", (shared / "offline").exists)
    assert (shared / "offline").read_text() == "from the laptop"


def follow_guide(hosts: list[Host]) -> None:
    router, laptop = Router(hosts), hosts[5]
    hosts[0].run(guide("The secret"))
    for host in hosts[1:]:
        host.run("cp -a home1/etc ~/")
    cluster = Homes(hosts[:5])
    Path("source").write_bytes(os.urandom(FILE_BYTES))
    forwarder = cluster.copy("on-leader", cluster.leader())
    cluster.copy("on-follower", forwarder)
    killed = cluster.copy("forwarder-killed", cluster.leader(), kill=True)

    router.rate *= 5
    killed.start(guide("Nodes and zones"))
    until("the killed node is back", lambda: cluster.is_healthy(int(REPLICAS)))
    killed.run(guide("Mounting with a disk cache"))
    for name in "on-leader", "on-follower", "forwarder-killed":
        killed.run(f"cmp source /mnt/shared/{name}")
    killed.run("polyfs scrub; rm /mnt/shared/*")
    router.rate = BYTES_PER_SECOND
    work_offline(laptop, killed)
    killed.run("polyfs umount /mnt/shared")
    print("result", max(cluster.results)[0], "; ".join(it[1] for it in cluster.results))


def main() -> None:
    isolate()
    Path("polyfs").symlink_to(BINARY)
    os.environ["PATH"] = f"{Path.cwd()}:{os.environ['PATH']}"
    os.environ["POLYFS_LOG"] = LOG
    hosts = [Host(number) for number in range(1, 7)]
    with logs_on_failure("home*/log"):
        follow_guide(hosts)


main()

"""Tests three real nodes: kubernetes_failover.py sharing|postgres|recovery."""

import contextlib
import itertools
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from docker_swarm import POSTGRES, SERVERS
from kubernetes_cluster import (
    MANIFEST,
    REPOSITORY,
    Node,
    apply,
    await_agents,
    await_event,
    await_pods,
    build_image,
    claim,
    cluster,
    get,
    is_ready,
    pod,
    polyfs,
    run_in,
)
from kubernetes_single import (
    RWO,
    RWX,
    await_replacement,
    check_writer,
    install,
    stateful_set,
    storage_class,
)
from postgres_ledger import Commits
from testkit.checks import passed, timed
from testkit.commands import output
from testkit.machines import sh, until

ROLLOUT = "kubectl -n polyfs rollout status ds/polyfs-agent --timeout 380s"


def await_health(count: int) -> None:
    def is_healthy() -> bool:
        status = polyfs("status")
        alive = [it for it in status.get("nodes", []) if it["state"] == "alive"]
        return len(alive) == count and (count < 3 or status["health"] == "ok")

    await_agents(3)
    until(f"{count} storage nodes are healthy", is_healthy)


def sharing(nodes: list[Node]) -> None:
    sh("kubectl label node node3 polyfs/storage=false")
    install()
    for node in nodes:
        apply(pod(node.name, "shared", nodeName=node.name))
    await_pods(*(node.name for node in nodes))
    for writer, reader in itertools.permutations(nodes, 2):
        output(run_in(writer.name, f"echo {reader.name} >/data/message"))
        assert output(run_in(reader.name, "cat /data/message")) == reader.name
    await_health(2)
    assert not nodes[2].processes("polyfs", "node")
    passed("pods on three nodes share a volume, and a labelled node stores nothing")

    apply(claim("once", RWO), pod("first", "once", nodeName="node1"))
    await_pods("first")
    apply(pod("second", "once", nodeName="node2"))
    await_event("second", nodes[0].address)
    assert not is_ready(get("pods", "second"))
    output(run_in("first", "echo handed over >/data/file"))
    sh("kubectl delete pod first")
    await_pods("second")
    assert output(run_in("second", "cat /data/file")) == "handed over"
    passed("ReadWriteOnce admits one node at a time")

    sh("kubectl label node node3 polyfs/storage-")
    sh("kubectl annotate node node2 polyfs/tags=fast")
    sh(f"kubectl -n polyfs rollout restart ds/polyfs-agent; {ROLLOUT}")
    await_health(3)
    check_writer()
    check_policies(nodes)


def check_policies(nodes: list[Node]) -> None:
    boot_id = "cat /proc/sys/kernel/random/boot_id"
    assert len({output(run_in(it.name, boot_id)) for it in nodes}) == 3
    names = {it.address: it.name for it in nodes}
    hosts = {
        it["id"]: names[it["address"].split(":")[0]] for it in polyfs("status")["nodes"]
    }

    def show(name: str) -> Any:
        return polyfs(f"volume show default/{name}").get("volume", {})

    def holders(name: str) -> set[str]:
        return {hosts[it] for it in show(name).get("placement", {}).get("nodes", [])}

    classes = {
        "tagged": {"replicas": "1", "disks": "fast", "local": "false"},
        "near": {"replicas": "1", "local": "true"},
        "everywhere": {"replicas": "all"},
        "unmet": {"replicas": "3", "disks": "fast"},
    }
    for name, parameters in classes.items():
        mode = RWO if name == "tagged" else RWX
        apply(
            storage_class(name, parameters=parameters),
            claim(name, mode, storageClassName=name),
        )
    await_event("unmet", "fast")
    assert get("persistentvolumeclaims", "unmet")["status"]["phase"] == "Pending"
    until("each node has a copy", lambda: len(holders("everywhere")) == 3)
    assert show("everywhere")["policy"]["replicas"] == "all"
    until("a volume has one replica", lambda: len(holders("near")) == 1)
    remote = min({"node1", "node3"} - holders("near"))
    write = "while sleep 0.5; do dd if=/dev/urandom of=/data/file bs=256k count=1 conv=notrunc,fsync; done"
    apply(*(pod(it, it, write, nodeName=remote) for it in ("tagged", "near")))
    await_pods("tagged", "near")
    until("a local volume follows its pod", lambda: holders("near") == {remote})
    assert holders("tagged") == {"node2"}
    assert show("tagged")["policy"] == {"replicas": 1, "disks": "fast", "local": False}
    assert all(is_ready(get("pods", it)) for it in ("tagged", "near"))
    passed("the parameters replicas, disks and local place a claim's data")


class Ledger(Commits):
    """Inserts numbered rows into each instance for as long as that accepts them."""

    def __init__(self) -> None:
        super().__init__()
        self.client = threading.Thread()
        self.server = ""

    def is_up(self) -> bool:
        """Also notes the address. After a reboot, the pod's status may be outdated or have none."""
        found = get("pods", "postgres-0")
        if not is_ready(found) or not (address := found["status"].get("podIP")):
            return False
        options = "user=postgres connect_timeout=10 keepalives_idle=3"
        self.server = f"host={address} {options}"
        return (
            subprocess.call([f"{POSTGRES}/pg_isready", "-qt2", "-d", self.server]) == 0
        )

    def query(self, sql: str) -> str:
        return sh(f"{POSTGRES}/psql -XAtc '{sql}' '{self.server}'")

    def connect(self) -> None:
        """Starts a client of the current instance. Earlier clients keep their connections."""
        until("PostgreSQL is up", self.is_up, limit=480)
        self.query("create table if not exists ledger (n int primary key)")
        self.client = threading.Thread(
            target=self.insert_rows, args=[self.server], daemon=True
        )
        self.client.start()
        self.await_commits()

    def await_commits(self) -> None:
        """Fails if the latest client has seen any error."""
        goal = len(self.commits) + 20
        until(
            "rows are committed",
            lambda: len(self.commits) > goal or not self.client.is_alive(),
        )
        assert self.client.is_alive(), "a statement failed"

    def verify(self) -> None:
        self.compare(lambda: self.query("table ledger"))


def load_next_release(nodes: list[Node]) -> None:
    """The image polyfs:next has the tested program in a different file."""
    sh(f"""tar xOf share/polyfs.tar layer.tar | tar xO ./bin/polyfs >binary; chmod +x binary
        echo next >note; objcopy --add-section .note.release=note binary
        sh {REPOSITORY}/docker/rootfs.sh binary next""")
    image = build_image("next", "polyfs:next")
    for node in nodes:
        node.load(image)


def upgrade(nodes: list[Node]) -> None:
    load_next_release(nodes)
    with timed("upgrade"):
        sh(
            f"sed 's|polyfs:latest|polyfs:next|' {MANIFEST} | kubectl apply -f -; {ROLLOUT}"
        )
    check_binary(nodes)


def check_binary(nodes: list[Node]) -> None:
    workers = [pid for node in nodes for pid in node.processes("polyfs-worker")]
    servers = [pid for node in nodes for pid in node.processes("polyfs", "node")]
    assert len(workers) >= 2 and len(servers) == 3
    for pid in workers + servers:
        sh(f"cmp /proc/{pid}/exe next/bin/polyfs")
    passed("all nodes and workers run the new binary")


@contextlib.contextmanager
def partition(node: Node, nodes: list[Node]) -> Iterator[None]:
    """The node loses its peers and the control plane. Its frames to them go to an address that nobody has."""
    peers = [it.address for it in nodes if it is not node]
    for peer in peers:
        node.sh(
            f"ip neigh replace {peer} dev eth0 lladdr 02:00:00:77:ff:ff nud permanent"
        )
    # Clients of its pods stay connected, so any commit that the old instance acknowledges is noticed.
    node.sh(
        "ip rule add iif lo to 10.77.0.254 blackhole; ip rule add iif lo to 10.96.0.1 blackhole"
    )
    yield
    node.sh("ip rule del iif lo to 10.77.0.254; ip rule del iif lo to 10.96.0.1")
    for peer in peers:
        node.sh(f"ip neigh del {peer} dev eth0")


@contextlib.contextmanager
def power_off(node: Node, _nodes: list[Node]) -> Iterator[None]:
    node.power_off()
    yield
    node.power_on()


def fail_over(nodes: list[Node], ledger: Ledger) -> None:
    for fault in power_off, partition:
        old = get("pods", "postgres-0")
        [failed] = [it for it in nodes if it.name == old["spec"]["nodeName"]]
        with fault(failed, nodes), timed(f"{fault.__name__} to the next commit"):
            await_replacement("postgres-0", old)
            ledger.connect()
        await_health(3)
        until("the old instance is gone", lambda: not failed.processes("postgres"))  # noqa: B023
        ledger.await_commits()
        ledger.verify()


def start_postgres(nodes: list[Node], checkout: Path = REPOSITORY) -> Ledger:
    sh(SERVERS)
    image = build_image("servers", "postgres:17", Entrypoint=["docker-entrypoint.sh"])
    for node in nodes:
        node.load(image)
    sh("kubectl create secret generic postgres --from-literal=password=test")
    sh(f"kubectl apply -f {checkout}/kubernetes/examples/postgres.yml")
    ledger = Ledger()
    ledger.connect()
    return ledger


def postgres(nodes: list[Node]) -> None:
    install()
    await_health(3)
    ledger = start_postgres(nodes)

    sh("kubectl -n polyfs delete pods -l app.kubernetes.io/component=agent")
    await_agents(3)
    for node in nodes:
        node.kill("kubelet", "--node-ip")
    upgrade(nodes)
    ledger.await_commits()
    check_writer()
    sh("kubectl delete pod writer")
    passed("new agents, restarted kubelets and an upgrade failed no call")

    fail_over(nodes, ledger)

    with timed("all nodes reboot"):
        for node in nodes:
            node.power_off()
        for node in nodes:
            node.power_on()
        until("PostgreSQL is back", ledger.is_up, limit=600)
    ledger.connect()
    ledger.verify()
    await_health(3)
    sh(f"{POSTGRES}/pg_amcheck --install-missing --heapallindexed '{ledger.server}'")
    passed("pg_amcheck is clean")


def recovery(nodes: list[Node]) -> None:
    survivor, command = nodes[0], "/var/lib/polyfs-kubernetes/polyfs"
    install()
    await_health(3)
    sh("kubectl delete pod writer")
    apply(stateful_set(pod("app", "shared", nodeName=survivor.name)))
    await_pods("app-0")
    output(run_in("app-0", "echo kept >/data/file; sync /data/file"))
    survivor.sh(f"{command} kubernetes stop")
    survivor.sh(f"{command} kubernetes start")
    await_health(3)

    old = get("pods", "app-0")
    for node in nodes[1:]:
        node.power_off()
    advice = f"sudo {command} kubernetes recover"
    until(
        "doctor names the recovery",
        lambda: advice in survivor.attempt(f"{command} doctor").stdout,
    )
    survivor.sh(f"{command} kubernetes recover --yes")
    await_replacement("app-0", old)
    assert output(run_in("app-0", "cat /data/file")) == "kept"
    passed("the survivor has recovered, and its pod has the data")

    for node in nodes[1:]:
        node.power_on()
    for node in nodes[1:]:
        until(f"{node.name} has booted", partial(node.processes, "kubernetes", "host"))
        node.sh(f"{command} kubernetes rejoin")
    await_health(3)


if __name__ == "__main__":
    case = {"sharing": sharing, "postgres": postgres, "recovery": recovery}[sys.argv[1]]
    with cluster(3, has_disks=True) as all_nodes:
        case(all_nodes)

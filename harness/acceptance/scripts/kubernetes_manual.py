"""Runs the commands and objects of the Kubernetes guides on three real nodes."""

from typing import Any

from kubernetes_cluster import (
    REPOSITORY,
    Node,
    apply,
    await_event,
    await_pods,
    claim,
    cluster,
    documented,
    get,
    pod,
    polyfs,
    request,
    run_in,
)
from kubernetes_failover import await_health
from kubernetes_single import (
    RWOP,
    RWX,
    WRITER,
    await_replacement,
    check_writer,
    stateful_set,
    volume_of,
    volumes,
)
from testkit.checks import passed, timed
from testkit.commands import output
from testkit.machines import attempt, sh, until

AGENT = "kubectl -n polyfs exec -i ds/polyfs-agent -- polyfs"


def apply_documented(heading: str) -> None:
    output(attempt('kubectl apply -f - <<<"$OBJECT"', OBJECT=documented(heading)))


def in_agent(node: Node, arguments: str) -> str:
    """The manual's script that runs a command in this node's agent."""
    return documented("The polyfs command", 1, NODE=node.name, doctor=arguments)


def storage_node(node: Node) -> Any:
    address = f"{node.address}:7791"
    [found] = [it for it in polyfs("status")["nodes"] if it["address"] == address]
    return found


def install(nodes: list[Node]) -> None:
    sh(documented("Settings").strip() + " --from-literal=POLYFS_TYPO=1")
    for node in nodes:
        sh(f"kubectl label node {node.name} topology.kubernetes.io/zone=z{node.number}")
    commands = documented("Install", REGISTRY="docker.io/library", TAG="latest")
    sh(f"cd {REPOSITORY}; {commands}")
    await_health(3)
    log = sh("kubectl -n polyfs logs --prefix -l app.kubernetes.io/component=agent")
    assert sum(it.endswith(" ready") for it in log.splitlines()) >= 3, log
    events = get("events", namespace="polyfs")["items"]
    unknown = [it["message"] for it in events if it["reason"] == "UnknownSetting"]
    assert unknown and all("POLYFS_TYPO" in it for it in unknown), unknown
    for node in nodes:
        assert node.processes("polyfs", "node", "--headroom=20%")
        assert storage_node(node)["zone"] == f"z{node.number}"
    passed("settings and zones reach the nodes, and an unknown key is reported")


def use_claims() -> None:
    apply_documented("Claims")
    apply_documented("Storage classes")
    apply(
        claim("hourly", RWOP, storageClassName="polyfs-hourly"),
        claim("mistake", RWX),
        pod("writer", "uploads", WRITER, nodeName="node1"),
        stateful_set(pod("app", "hourly")),
    )
    await_pods("writer", "app-0")
    output(run_in("writer", "until [ -e /data/count ]; do sleep 0.1; done"))
    output(run_in("app-0", "grep '/data fuse.*nosuid,nodev' /proc/mounts"))
    name = volume_of("hourly")
    assert volumes()[name]["metadata"] == "durable"
    until("the schedule has taken a snapshot", lambda: polyfs(f"snapshot list {name}"))

    name = volume_of("mistake")
    until("a claim is bound", lambda: request("GET", f"persistentvolumes/{name}"))
    sh("kubectl delete pvc mistake")
    until("it is deleted", lambda: not request("GET", f"persistentvolumes/{name}"))
    assert name not in volumes()
    sh(f"{AGENT} volume restore {name}")
    assert name in volumes()

    sh(documented("The polyfs command", NAME=volume_of("uploads")))
    sh(f"{AGENT} volume import archive - <volume.tar")
    apply_documented("An existing volume")
    apply(claim("intruder", RWX, volumeName="archive"))
    await_event("intruder", "already bound to a different claim")
    apply(claim("archive", RWX, volumeName="archive"), pod("archivist", "archive"))
    await_pods("archivist")
    assert output(run_in("archivist", "head -n 1 /data/log")) == "1"
    sh("kubectl delete pod archivist")
    passed("a deleted volume is restored, and only its own claim gets an imported one")


def rotate_secret(nodes: list[Node]) -> None:
    def secrets() -> set[str]:
        return {(it.home / "state/secret").read_text() for it in nodes}

    [old] = secrets()
    with timed("secret rotation"):
        sh(documented("Rotating the secret"))
    [new] = secrets()
    assert len(new.split()) == 1 and new.split() != old.split()
    await_health(3)
    check_writer()


def remove_and_rejoin(node: Node) -> None:
    sh(in_agent(node, "kubernetes stop"))
    assert "stopped for maintenance" in attempt(in_agent(node, "doctor")).stdout
    sh(in_agent(node, "kubernetes start"))
    await_health(3)
    old = storage_node(node)["id"]
    drain = f"{AGENT} node drain n{old} --wait"
    assert "--force" in attempt(drain).stderr
    sh(f"{drain} --force; {AGENT} node remove n{old}")
    sh(in_agent(node, "kubernetes rejoin"))
    await_health(3)
    assert storage_node(node)["id"] != old
    check_writer()


def replace_host_pod(nodes: list[Node]) -> None:
    sh("kubectl delete pod writer")
    output(run_in("app-0", "echo moved >/data/file"))
    old = get("pods", "app-0")
    [node] = [it for it in nodes if it.name == old["spec"]["nodeName"]]
    [supervisor] = node.processes("kubernetes", "host")
    sh(documented("Replacing a host pod", NODE=node.name))
    await_replacement("app-0", old)
    assert output(run_in("app-0", "cat /data/file")) == "moved"
    await_health(3)
    assert supervisor not in node.processes("kubernetes", "host")
    passed("a host pod is replaced, and the node's pod has moved with its data")


if __name__ == "__main__":
    with cluster(3, has_disks=True) as all_nodes:
        install(all_nodes)
        use_claims()
        rotate_secret(all_nodes)
        remove_and_rejoin(all_nodes[2])
        replace_host_pod(all_nodes)

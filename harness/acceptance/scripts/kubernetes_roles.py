"""Gives four real nodes their roles by labels, and changes those under a pod."""

from kubernetes_cluster import (
    MANIFEST,
    Node,
    apply,
    await_agents,
    await_pods,
    claim,
    cluster,
    pod,
    run_in,
)
from kubernetes_drain import status
from testkit.checks import passed
from testkit.commands import output
from testkit.machines import attempt, sh, until


def label(node: Node, role: str) -> None:
    sh(f"kubectl label --overwrite node {node.name} polyfs/role={role}")


def await_roles(observer: Node, **wanted: str) -> None:
    """The cluster is healthy, and has nodes on just these hosts."""

    def has_roles() -> bool:
        found, roles = status(observer), {}
        for it in found["nodes"]:
            is_empty = it["state"] == "draining" and not it["replicas"]
            roles[it["host"]] = "witness" if it["witness"] else "mounts" if is_empty else "storage"
        return found["health"] == "ok" and roles == wanted

    until(f"the roles are {wanted}", has_roles, limit=400)


def check(first: Node, second: Node, third: Node, fourth: Node) -> None:
    label(third, "witness")
    label(fourth, "mounts")
    sh(f"kubectl apply -f {MANIFEST}")
    await_agents(4)
    await_roles(first, node1="storage", node2="storage", node3="witness")
    apply(claim("data", "ReadWriteMany"), pod("writer", "data", nodeName=second.name))
    await_pods("writer")
    write = "dd if=/dev/urandom of=/data/file bs=1M count=4 conv=fsync; md5sum /data/file"
    wanted = output(run_in("writer", write))

    label(second, "mounts")
    log = f"grep -rh 'would cost redundancy' {second.name}/root/var/log/pods/polyfs_polyfs-agent*"
    until("a label that costs redundancy is refused", lambda: attempt(log).stdout)
    await_roles(first, node1="storage", node2="storage", node3="witness")
    label(fourth, "storage")
    await_roles(first, node1="storage", node2="mounts", node3="witness", node4="storage")
    sh(f"kubectl label node {second.name} polyfs/role-")
    await_roles(first, node1="storage", node2="storage", node3="witness", node4="storage")

    apply(pod("reader", "data", nodeName=fourth.name))
    await_pods("reader")
    assert output(run_in("reader", "md5sum /data/file")) == wanted
    output(run_in("writer", write))
    passed("the volume has outlived the changes, and the drained node's pod its mount")


if __name__ == "__main__":
    with cluster(4) as nodes:
        check(*nodes)

"""Drains three real nodes, one of which has two disks and is then wiped."""

import json
from typing import Any

from kubernetes_cluster import MANIFEST, Node, await_agents, cluster, count_guards, get
from testkit.checks import passed, timed
from testkit.machines import attempt, sh, until

STATE = "/var/lib/polyfs-kubernetes"


def status(node: Node) -> Any:
    return json.loads(node.attempt(f"{STATE}/polyfs status --json").stdout)


def drain(node: Node) -> None:
    with timed(f"drain of {node.name}"):
        sh(f"kubectl drain {node.name} --ignore-daemonsets --timeout 300s")


def check_blocked(node: Node, reason: str) -> None:
    done = attempt(f"kubectl drain {node.name} --ignore-daemonsets --timeout 20s")
    assert done.returncode and "disruption budget" in done.stderr, done

    def is_explained() -> bool:
        events = get("events", namespace="polyfs")["items"]
        return any(reason in it["message"] for it in events)

    until(f"the drain of {node.name} waits: {reason}", is_explained)


def replace(first: Node, second: Node, third: Node) -> None:
    first.sh("mkdir /a /b")
    third.sh(f"echo '/dev/lost {STATE}/node ext4 nofail' >/etc/fstab")
    sh(f"kubectl annotate node node1 polyfs/data=/a,/b; kubectl apply -f {MANIFEST}")
    log = "grep -rh 'is not mounted' node3/root/var/log/pods/polyfs_polyfs-agent*"
    until("an unmounted disk is refused", lambda: attempt(log).stdout, limit=400)
    assert not (third.home / "state/node").exists()
    third.sh("rm /etc/fstab")
    await_agents(3)
    until("each node has a guard", lambda: count_guards() == 3)
    assert len(status(third)["nodes"]) == 4 and not (first.home / "state/node").exists()

    sh(f"kubectl cordon {second.name}")
    drain(first)
    check_blocked(second, "the guard of node1 is not running")
    first.power_off()
    sh("""kubectl delete node node1; find node1/{state,root/a,root/b} -mindepth 1 -delete
        kubectl -n polyfs delete pod --force --field-selector spec.nodeName=node1
        kubectl -n polyfs create configmap polyfs-settings --from-literal=POLYFS_DATA=/a,/b""")
    check_blocked(second, "must not stop now")
    first.power_on()
    drain(second)
    second.power_off()
    first.sh(f"{STATE}/polyfs volume create after")
    assert status(third)["codes"].count("node_replaced") == 2
    passed("the next drain waited until both disks were refilled")


if __name__ == "__main__":
    with cluster(3) as nodes:
        replace(*nodes)

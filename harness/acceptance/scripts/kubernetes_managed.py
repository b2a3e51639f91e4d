"""Replaces a node under the rules of GKE, AKS and EKS."""

import json
from pathlib import Path

from kubernetes_cluster import MANIFEST, Node, await_agents, check_budget, cluster
from kubernetes_drain import STATE, check_blocked, drain, status
from testkit.checks import passed
from testkit.machines import sh, until


def limit_critical_pods() -> str:
    """Returns the API server's flag with which critical pods need a quota."""
    scope = {
        "scopeName": "PriorityClass",
        "operator": "In",
        "values": ["system-node-critical"],
    }
    version = "apiserver.config.k8s.io/v1"
    quotas = {
        "apiVersion": version,
        "kind": "ResourceQuotaConfiguration",
        "limitedResources": [{"resource": "pods", "matchScopes": [scope]}],
    }
    admission = {
        "apiVersion": version,
        "kind": "AdmissionConfiguration",
        "plugins": [{"name": "ResourceQuota", "configuration": quotas}],
    }
    file = Path("admission.json").absolute()
    file.write_text(json.dumps(admission))
    return f"--admission-control-config-file {file}"


def replace(first: Node, second: Node, observer: Node) -> None:
    def states() -> list[str]:
        return [
            it["state"] for it in status(observer)["nodes"] if it["host"] == first.name
        ]

    sh(f"kubectl apply -f {MANIFEST}")
    await_agents(4)
    check_budget(4)
    observer.sh(f"{STATE}/polyfs node ok-to-stop --wait {first.name}")
    # EKS cordons all old nodes first.
    sh(f"kubectl cordon {first.name} {second.name}")
    drain(first)
    first.power_off()
    check_blocked(second, f"the guard of {first.name} is not running")
    assert states() == ["silent"]
    passed("a node that is only down is waited for")
    sh(f"kubectl delete node {first.name}")
    until("the deleted node is marked dead", lambda: states() == ["dead"])
    until("its data is rebuilt", lambda: status(observer)["health"] == "ok")
    drain(second)
    sh(f"kubectl uncordon {second.name}")
    check_budget(3)
    first.power_on()
    until("the deleted node returns", lambda: states() == ["alive"], limit=400)
    check_budget(4)


if __name__ == "__main__":
    with cluster(4, server_flags=limit_critical_pods()) as nodes:
        replace(*nodes[:3])

"""The manifest and the chart are closed with their default settings: closed_kubernetes.py manifest|chart."""

import os
import sys

from kubernetes_cluster import (
    MANIFEST,
    REPOSITORY,
    apply,
    await_agents,
    await_pods,
    claim,
    cluster,
    pod,
    run_in,
)
from kubernetes_single import RWX
from strangers import PRIVATE, check_closed
from testkit.commands import output
from testkit.machines import ENVIRONMENT, sh

INSTALL = {
    "manifest": f"kubectl apply -f {MANIFEST}",
    "chart": f"helm install polyfs {REPOSITORY}/kubernetes/chart -n polyfs --create-namespace",
}

if __name__ == "__main__":
    ENVIRONMENT["PATH"] += f":{os.environ['POLYFS_CACHE']}/bin"
    sh("tar xOf polyfs.tar layer.tar | tar xO ./bin/polyfs >polyfs; chmod 755 polyfs")
    with cluster(1) as [node]:
        sh(INSTALL[sys.argv[1]])
        await_agents(1)
        apply(claim("data", RWX), pod("app", "data"))
        await_pods("app")
        output(run_in("app", f"echo {PRIVATE} >/data/{PRIVATE}; sync /data/{PRIVATE}"))
        check_closed(f"the {sys.argv[1]}", node.pid, node.address)

"""Tests the manifest on one real node: kubernetes_single.py basics|claims|faults|external|backup."""

import json
import re
import sys
import time
from pathlib import Path
from typing import Any

from kubernetes_cluster import (
    IDLE,
    MANIFEST,
    REPOSITORY,
    SERVER,
    Node,
    apply,
    await_agents,
    await_event,
    await_pods,
    check_budget,
    claim,
    cluster,
    documented,
    get,
    is_ready,
    pod,
    polyfs,
    request,
    run_in,
)
from testkit.checks import Poller, passed, timed
from testkit.commands import output
from testkit.machines import attempt, sh, until

# Exits on the first failed call. It holds a descriptor and a lock throughout.
WRITER = """
exec 3>>/data/log; flock 3; n=0
while :; do
    n=$((n + 1)); echo $n >&3; sync /data/log; echo $n >/data/new; mv /data/new /data/count
    [ "$(cat /data/count)" = $n ]; sleep 0.5
done
"""
RWX, RWO, RWOP = "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"
SOURCE = {"kind": "PersistentVolumeClaim", "name": "shared"}


def storage_class(name: str, **fields: object) -> Any:
    kind = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass"}
    return kind | {"metadata": {"name": name}, "provisioner": "polyfs"} | fields


def static_volume(name: str, handle: str, mode: str) -> Any:
    spec = {
        "storageClassName": "polyfs",
        "accessModes": [mode],
        "capacity": {"storage": "1Gi"},
        "csi": {"driver": "polyfs", "volumeHandle": handle},
    }
    kind = {"apiVersion": "v1", "kind": "PersistentVolume"}
    return kind | {"metadata": {"name": name}, "spec": spec}


def stateful_set(template: Any) -> Any:
    name, spec = (
        template["metadata"]["name"],
        template["spec"] | {"restartPolicy": "Always"},
    )
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": name},
        "spec": {
            "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": spec},
        },
    }


def volume_of(name: str) -> str:
    return f"pvc-{get('persistentvolumeclaims', name)['metadata']['uid']}"


def volumes() -> dict[str, Any]:
    return {it["name"]: it for it in polyfs("volume list")}


def install() -> None:
    """Also starts the pod `writer` on the claim `shared`."""
    with timed("apply to first write"):
        sh(f"kubectl apply -f {MANIFEST}")
        apply(claim("shared", RWX, "8Mi"), pod("writer", "shared", WRITER))
        await_pods("writer")
        output(run_in("writer", "until [ -e /data/count ]; do sleep 0.1; done"))


def check_writer(name: str = "writer") -> None:
    output(
        run_in(
            name,
            'n=$(cat /data/count); while [ "$(cat /data/count)" = $n ]; do sleep 0.2; done',
        )
    )
    passed(f"{name} has seen no error")


def field(number: int, value: int | str | bytes) -> bytes:
    """A protobuf field whose value or length is below 128."""
    if isinstance(value, int):
        return bytes([number << 3, value])
    data = value.encode() if isinstance(value, str) else value
    assert len(data) < 128
    return bytes([number << 3 | 2, len(data)]) + data


def csi(node: Node, method: str, *fields: bytes) -> int:
    """Calls the driver's socket, and returns the status code."""
    message = b"".join(fields)
    Path("share/request").write_bytes(b"\0" + len(message).to_bytes(4, "big") + message)
    headers = node.sh(f"""curl -sS --http2-prior-knowledge -D - -o /dev/null --data-binary @/share/request \
        -H content-type:application/grpc --unix-socket /var/lib/kubelet/plugins/polyfs/csi.sock \
        http://localhost/csi.v1.{method}""")
    return int(headers.split("grpc-status: ")[1].split()[0])


def check_specification(node: Node) -> None:
    ok, not_found, exists, precondition = 0, 5, 6, 9
    name, one_writer = field(1, "direct"), field(2, b"") + field(3, field(1, 6))
    many_writers = field(2, b"") + field(3, field(1, 5))
    first, second = "/var/lib/kubelet/a b", "/var/lib/kubelet/second"

    def publish(path: str, read_only: int = 0) -> int:
        fields = field(4, path), field(5, one_writer), field(6, read_only)
        return csi(node, "Node/NodePublishVolume", name, *fields)

    def unpublish(path: str) -> int:
        return csi(node, "Node/NodeUnpublishVolume", name, field(2, path))

    def create(capability: bytes) -> int:
        return csi(node, "Controller/CreateVolume", name, field(3, capability))

    def delete() -> int:
        return csi(node, "Controller/DeleteVolume", name)

    def expect(found: list[int], *expected: int) -> None:
        assert found == list(expected), (found, expected)

    expect([publish(first), delete()], not_found, ok)
    expect(
        [create(one_writer), create(one_writer), create(many_writers)], ok, ok, exists
    )
    expect([publish(first), publish(first), publish(first, 1)], ok, ok, exists)
    expect(
        [publish(second), delete(), publish(second, 1)], precondition, precondition, ok
    )
    assert "Read-only" in node.attempt(f"touch {second}/file").stderr
    expect([unpublish(first), unpublish(first), unpublish(second)], ok, ok, ok)
    node.sh(f"test ! -e '{first}'; mkdir {second}; touch {second}/precious")
    assert unpublish(second) != ok
    node.sh(f"rm {second}/precious; rmdir {second}")
    until("a released volume can be deleted", lambda: delete() == ok, limit=60)
    passed("CSI calls are idempotent, and return the specified codes")


def check_abandoned_pod(node: Node) -> None:
    """A pod that was deleted by force may still run when its replacement starts on the same node."""
    name, one_node = field(1, volume_of("kept")), field(2, b"") + field(3, field(1, 7))
    parent = "/var/lib/kubelet/pods/gone/volumes/kubernetes.io~csi/pv"
    old, new = f"{parent}/mount", "/var/lib/kubelet/replacement"

    def publish(path: str) -> int:
        fields = field(4, path), field(5, one_node)
        return csi(node, "Node/NodePublishVolume", name, *fields)

    def unpublish(path: str) -> None:
        assert csi(node, "Node/NodeUnpublishVolume", name, field(2, path)) == 0

    def is_published() -> bool:
        # Kubelet deletes the directories of an unknown pod, unless they have a mount.
        node.attempt(f"mkdir -p {parent}")
        return publish(old) == 0

    until("ReadWriteOnce admits a neighbour of a running pod", is_published, limit=60)
    assert publish(new) == 9
    unpublish(old)
    assert publish(new) == 0
    unpublish(new)
    passed("ReadWriteOnce admits no neighbour of a pod that was deleted by force")


def check_default_metadata() -> None:
    fast = storage_class("fast", parameters={"metadata": "deferred"})
    asked = claim("asked", RWX, storageClassName="fast")
    apply(fast, claim("plain", RWX), claim("database", RWO), asked)
    names = [volume_of(it) for it in ("plain", "database", "asked")]
    until(
        "the claims are provisioned",
        lambda: all(request("GET", f"persistentvolumes/{it}") for it in names),
    )

    def modes() -> list[str]:
        found = volumes()
        return [found[it]["metadata"] for it in names]

    assert modes() == ["replicated", "deferred", "deferred"]
    passed("only an exclusive claim defers metadata by default")

    # Release 0.4.0 left this. The next leader resets the setting.
    polyfs(f"volume set {names[0]} --metadata deferred")
    polyfs("settings set default_metadata deferred")
    sh(f"""kubectl annotate pv {" ".join(names)} polyfs/defaults-
        kubectl -n kube-system annotate configmap polyfs-cluster polyfs/defaults-""")
    until(
        "the volumes are checked",
        lambda: all(
            "polyfs/defaults"
            in request("GET", f"persistentvolumes/{it}")["metadata"]["annotations"]
            for it in names
        ),
    )
    assert modes() == ["durable", "deferred", "deferred"]
    passed("an upgrade converts the shared claim that did not ask for deferral")


def check_deletion_guards() -> None:
    name = volume_of("plain")
    apply(static_volume("alias", name, RWX))
    sh(f"kubectl annotate --overwrite pv {name} polyfs/kubernetes-cluster=other")
    sh("kubectl delete pvc plain")
    await_event(name, "the PersistentVolume alias also uses this volume")
    sh("kubectl delete pv alias")
    await_event(name, "another Kubernetes cluster provisioned this volume")
    assert name in volumes()
    sh(f"kubectl annotate pv {name} polyfs/kubernetes-cluster-")


def start_workloads() -> None:
    user = {"runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 2000}
    private, reader = (
        pod("private", "kept", securityContext=user),
        pod("reader", "shared"),
    )
    private["spec"]["containers"][0]["volumeMounts"].append(
        {"name": "data", "mountPath": "/part", "subPath": "part"}
    )
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = True
    options = {"parameters": {"files": "500"}, "mountOptions": ["noexec"]}
    apply(
        storage_class("retain", reclaimPolicy="Retain", **options),
        storage_class("typo", parameters={"colour": "red"}),
        storage_class("invalid", parameters={"metadata": "fast"}),
        claim("kept", RWO, storageClassName="retain"),
        claim("typo", RWO, storageClassName="typo"),
        claim("invalid", RWO, storageClassName="invalid"),
        claim("block", RWO, volumeMode="Block"),
        claim("copy", "ReadOnlyMany", dataSource=SOURCE),
        private,
        reader,
        pod("viewer", "copy"),
    )
    await_pods("private", "reader", "viewer")


def check_claims() -> None:
    await_event("typo", 'unknown volume option "colour"')
    await_event("invalid", "possible values: durable, deferred")
    await_event("block", "cannot be a block device")
    found = volumes()
    shared, kept = found[volume_of("shared")], found[volume_of("kept")]
    assert (shared["size"], shared["metadata"], shared["exclusive"]) == (
        8 << 20,
        "replicated",
        False,
    )
    assert (kept["files"], kept["exclusive"], kept["writer"]) == (
        500,
        True,
        "10.77.0.1",
    ), kept
    script = "echo 1 >/part/file; stat -c %g /data/part/file; grep -c '/data fuse.*noexec' /proc/mounts"
    assert output(run_in("private", script)).split() == ["2000", "1"]
    passed("parameters, mount options, fsGroup and subPath hold")
    for name in "reader", "viewer":
        done = run_in(name, "head -n 1 /data/log; touch /data/file")
        assert done.stdout == "1\n" and "Read-only" in done.stderr, done
    passed("a reader and a clone have the data, and cannot write")

    fill = "dd if=/dev/zero of=/data/large bs=1M count=12 conv=fsync"
    apply(claim("small", RWOP, "8Mi"), pod("filler", "small"))
    await_pods("filler")
    assert "quota" in run_in("filler", fill).stderr.lower()
    apply(claim("small", RWOP, "64Mi"))

    def status() -> Any:
        return get("persistentvolumeclaims", "small")["status"]

    until("the claim has grown", lambda: status()["capacity"]["storage"] == "64Mi")
    until(
        "the pod can use the space", lambda: run_in("filler", fill).returncode == 0, limit=60
    )

    def has_statistics() -> bool:
        pods = request("GET", "nodes/node1/proxy/stats/summary")["pods"]
        data = [it for each in pods for it in each.get("volume", []) if "pvcRef" in it]
        return any(
            it["capacityBytes"] == 64 << 20 and it["usedBytes"] >= 12 << 20
            for it in data
        )

    until("kubelet reports the usage", has_statistics)


def await_cleanup(node: Node, *kept: str) -> None:
    def names(path: str) -> set[str]:
        return {it["metadata"]["name"] for it in request("GET", path)["items"]}

    until("no claim is left", lambda: not names("persistentvolumeclaims"), limit=400)
    until(
        "no PersistentVolume is left",
        lambda: names("persistentvolumes") == set(kept),
        limit=400,
    )
    until(
        "no mount is left",
        lambda: not node.mounts() and not node.processes("polyfs", "mount"),
    )
    assert set(volumes()) == {"default", *kept}, volumes()
    assert not node.sh("ls /var/lib/polyfs-kubernetes/mounts")


def basics(node: Node) -> None:
    install()
    start_workloads()
    check_claims()
    check_specification(node)
    check_abandoned_pod(node)
    check_default_metadata()
    check_deletion_guards()
    check_budget(1)
    sh("kubectl -n polyfs rollout restart ds/polyfs-agent")
    sh("kubectl -n polyfs rollout status ds/polyfs-agent --timeout 200s")
    check_writer()
    until(
        "the new leader has reset default_metadata",
        lambda: "durable" in json.dumps(polyfs("settings get default_metadata")),
    )
    kept = volume_of("kept")
    sh("kubectl delete pods,pvc --all --wait=false")
    await_cleanup(node, kept)
    sh(f"kubectl delete pv {kept} --timeout 100s")
    assert kept in volumes()
    passed("Delete removes a volume, and Retain keeps it")


def kill_agent(node: Node) -> None:
    """Deleting the pod too spares the wait for kubelet's backoff."""
    node.kill("kubernetes", "agent")
    pods = get("pods", namespace="polyfs")["items"]
    for name in (it["metadata"]["name"] for it in pods):
        if name.startswith("polyfs-agent"):
            request("DELETE", f"namespaces/polyfs/pods/{name}")


def claims(node: Node) -> None:
    install()
    path = "namespaces/default/persistentvolumeclaims"
    for batch in range(5):
        names = [f"c{batch}-{number}" for number in range(10)]
        for name in names:
            request("POST", path, claim(name, RWO if batch % 2 else RWX))
        for name in names[:2]:
            request("POST", "namespaces/default/pods", pod(name, name))
        # The finalizer is on a claim only while its volume is being created.
        Poller(200, 0.02)("a claim is being provisioned", lambda: "polyfs/volume" in json.dumps(request("GET", path)))
        time.sleep(0.1 * batch)
        kill_agent(node)
        for name in names[5:]:
            request("DELETE", f"{path}/{name}")
        await_pods(*names[:2])
    check_writer()
    sh("kubectl delete pods,pvc --all --wait=false")
    kill_agent(node)
    until(
        "deletion has begun",
        lambda: len(request("GET", "persistentvolumes")["items"]) < 25,
    )
    kill_agent(node)
    await_cleanup(node)


def await_replacement(name: str, old: Any) -> None:
    def is_replaced() -> bool:
        new = get("pods", name)
        return is_ready(new) and new["metadata"]["uid"] != old["metadata"]["uid"]

    until(f"{name} has been replaced", is_replaced, limit=400)


def await_refusal(node: Node, pattern: str) -> str:
    """The agent logs why it starts no cluster. Returns the pattern's last match."""

    def matches() -> list[str]:
        log = attempt("kubectl -n polyfs logs ds/polyfs-agent").stdout
        return re.findall(pattern, log)

    until(f"the agent logs {pattern}", matches)
    assert not get("secrets", "polyfs", "polyfs")
    assert not node.processes("polyfs", "node")
    return matches()[-1]


def start_from_nothing(node: Node) -> None:
    """To an empty node, deleted data looks like that of a node that is down."""
    old = polyfs("status")["cluster_id"]
    sh("kubectl delete pods,pvc --all --wait=false")
    await_cleanup(node)
    sh(f"kubectl delete -f {MANIFEST} --timeout 300s")
    node.sh("find /var/lib/polyfs-kubernetes -xdev -mindepth 1 -delete")
    sh(f"kubectl apply -f {MANIFEST}")
    await_refusal(node, "waiting for a node with the data of an earlier installation")
    sh("kubectl -n kube-system delete configmap polyfs-cluster")
    await_agents(1)
    assert polyfs("status")["cluster_id"] not in (old, None)
    account = "--as system:serviceaccount:polyfs:polyfs-agent"
    done = attempt(f"kubectl -n kube-system {account} create configmap other")
    assert "forbidden" in done.stderr, done
    passed("an empty node starts a second cluster only when it is told to")


def faults(node: Node) -> None:
    install()
    apply(
        claim("db", RWOP),
        stateful_set(
            pod("db", "db", f"echo x >>/data/starts; sync /data/starts; {IDLE}")
        ),
    )
    await_pods("db-0")
    node.kill("kubelet", "--node-ip")
    sh("sleep 15")
    check_writer()

    for victim in ("polyfs", f"--volume={volume_of('db')}"), ("kubernetes", "host"):
        old = get("pods", "db-0")
        node.kill(*victim)
        await_replacement("db-0", old)
    assert output(run_in("db-0", "cat /data/starts")).split() == ["x"] * 3
    passed(
        "a pod is replaced after its keeper or the host pod has died, and has its data"
    )

    secret = get("secrets", "polyfs", "polyfs")["data"]
    sh("kubectl delete pods,sts --all --timeout 200s")
    sh(f"kubectl delete -f {MANIFEST} --timeout 300s")
    assert not node.mounts() and not node.processes("polyfs", "node")
    sh(f"kubectl apply -f {MANIFEST}")
    apply(pod("again", "db"))
    await_pods("again")
    assert output(run_in("again", "wc -l </data/starts")) == "3"
    assert get("secrets", "polyfs", "polyfs")["data"] == secret
    await_agents(1)
    assert (
        attempt("kubectl -n polyfs exec ds/polyfs-agent -- polyfs fsck").returncode == 0
    )
    passed("a second installation finds the data and the secret")
    start_from_nothing(node)


def external(node: Node) -> None:
    sh(f"""tar xOf share/polyfs.tar layer.tar | tar x ./bin/polyfs; bin/polyfs secret new >secret
        export POLYFS_SECRET_FILE=secret POLYFS_WAYPOINT={SERVER}
        bin/polyfs waypoint --listen {SERVER}:7790 >waypoint.log 2>&1 &
        bin/polyfs node --data data --listen {SERVER}:7791 >node.log 2>&1 &
        kubectl create namespace polyfs
        kubectl -n polyfs create configmap polyfs-settings --from-literal=POLYFS_WAYPOINT={SERVER}
        kubectl -n polyfs create secret generic polyfs --from-file=secret=secret""")
    install()
    await_agents(1)
    assert not node.processes("polyfs", "node")
    assert volumes()[volume_of("shared")]["metadata"] == "replicated"
    passed("a node mounts an existing cluster, and stores nothing")

    agent = "kubectl -n polyfs exec -i ds/polyfs-agent -- polyfs volume"
    sh(
        f"{agent} export {volume_of('shared')} >volume.tar; {agent} import archive - <volume.tar"
    )
    static = static_volume("archive", "archive", RWO)
    apply(
        static, claim("archive", RWO, volumeName="archive"), pod("archivist", "archive")
    )
    await_event("archivist", "polyfs volume set archive --exclusive")
    sh(f"{agent} set archive --exclusive")
    await_pods("archivist")
    assert output(run_in("archivist", "head -n 1 /data/log")) == "1"
    passed(
        "an imported volume serves a claim, but for ReadWriteOnce only if it is exclusive"
    )


def lose_all_data(node: Node) -> None:
    """Keeps the claims, and follows the agent's advice to start an empty cluster."""
    sh("""kubectl -n polyfs delete ds --all --cascade=foreground --timeout 200s
        kubectl -n polyfs delete secret polyfs""")
    assert not node.mounts()
    node.sh("find /var/lib/polyfs-kubernetes -xdev -mindepth 1 -delete")
    slow = pod("slow", "", nodeSelector={"no": "node"}, volumes=[])
    slow["metadata"]["labels"] = {"app.kubernetes.io/component": "agent"}
    del slow["spec"]["containers"][0]["volumeMounts"]
    request("POST", "namespaces/polyfs/pods", slow)
    sh(f"kubectl apply -f {MANIFEST}")
    sh(await_refusal(node, "`(kubectl -n polyfs delete configmap .*)`"))
    await_refusal(node, "for the agent slow to start")
    request("DELETE", "namespaces/polyfs/pods/slow")
    sh(await_refusal(node, "`(kubectl -n polyfs create configmap .*)`"))
    await_agents(1)


def backup(node: Node) -> None:
    install()
    secret = get("secrets", "polyfs", "polyfs")["data"]
    output(run_in("writer", "echo precious >/data/file; sync /data/file"))
    sh(f"""k="kubectl -n polyfs"; $k delete secret polyfs; kubectl delete pod writer
        $k create secret generic polyfs-backup-passphrase --from-literal=passphrase=$(openssl rand -hex 16)
        $k create secret generic polyfs-backup --from-literal=TARGET=/tmp/repository
        kubectl apply -f {REPOSITORY}/kubernetes/examples/backup.yml""")
    name = volume_of("shared")

    def is_backed_up() -> bool:
        backups = polyfs("status").get("backups") or []
        return any(it["volume"] == name and it["id"] for it in backups)

    until("the schedule has backed up the claim", is_backed_up)
    until(
        "a deleted Secret is restored",
        lambda: get("secrets", "polyfs", "polyfs").get("data") == secret,
    )

    lose_all_data(node)
    apply(pod("again", "shared"))
    await_event("again", f"there is no volume {name}")
    command = "kubectl -n polyfs exec deploy/polyfs-backup -- polyfs backup"
    target = "/tmp/repository --passphrase-file /backup/passphrase"
    sh(f"{command} restore {target} --to-volume {name}")
    await_pods("again")
    assert output(run_in("again", "cat /data/file")) == "precious"
    sh(f"{command} create {name} {target} --take-over")
    assert is_backed_up()
    values = {
        "TARGET": "/tmp/repository",
        "NAMESPACE/CLAIM": "default/shared",
        "NEW": "copy",
    }
    assert name in sh(documented("Backups", 0, **values))
    assert "copy" in volumes()
    passed("the claim has its data on a new cluster, and backups continue")


if __name__ == "__main__":
    cases = basics, claims, faults, external, backup
    case = {it.__name__: it for it in cases}[sys.argv[1]]
    with cluster(1) as [only_node]:
        case(only_node)

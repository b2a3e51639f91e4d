"""Tests the life cycle of claims on one real node: kubernetes_claims.py sources|restore."""

import json
import sys
from typing import Any

from kubernetes_cluster import (
    IDLE,
    MANIFEST,
    REPOSITORY,
    Node,
    apply,
    await_agents,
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
from kubernetes_single import (
    RWO,
    RWX,
    csi,
    field,
    lose_all_data,
    storage_class,
    volume_of,
    volumes,
)
from testkit.checks import passed
from testkit.commands import output
from testkit.machines import attempt, sh, until

GROUP = "snapshot.storage.k8s.io"
CLAIMS = "persistentvolumeclaims"
AGENT = "kubectl -n polyfs exec ds/polyfs-agent -- polyfs"


class Snapshotter:
    """Stands in for the snapshot controller and its sidecar, which no package provides."""

    def __init__(self, node: Node) -> None:
        self.node = node

    def install(self) -> None:
        schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        version = {
            "name": "v1",
            "served": True,
            "storage": True,
            "schema": {"openAPIV3Schema": schema},
        }
        for kind, scope in (
            ("VolumeSnapshot", "Namespaced"),
            ("VolumeSnapshotContent", "Cluster"),
        ):
            names = {"kind": kind, "plural": f"{kind.lower()}s"}
            apply(
                {
                    "apiVersion": "apiextensions.k8s.io/v1",
                    "kind": "CustomResourceDefinition",
                    "metadata": {
                        "name": f"{names['plural']}.{GROUP}",
                        "annotations": {
                            "api-approved.kubernetes.io": "unapproved, a test"
                        },
                    },
                    "spec": {
                        "group": GROUP,
                        "scope": scope,
                        "names": names,
                        "versions": [version],
                    },
                }
            )
        sh("kubectl wait --for condition=Established crd --all")

    def take(self, name: str) -> None:
        snapshot = json.loads(sh(f"kubectl get volumesnapshot {name} -o json"))
        volume = volume_of(snapshot["spec"]["source"]["persistentVolumeClaimName"])
        codes = [
            csi(self.node, "Controller/CreateSnapshot", field(1, it), field(2, name))
            for it in ("missing", volume, volume, "default")
        ]
        assert codes == [5, 0, 0, 6], codes
        content = {
            "apiVersion": f"{GROUP}/v1",
            "kind": "VolumeSnapshotContent",
            "metadata": {"name": name},
            "spec": {
                "driver": "polyfs",
                "volumeSnapshotRef": {"uid": snapshot["metadata"]["uid"]},
            },
            "status": {
                "snapshotHandle": f"csi.{name}",
                "restoreSize": volumes()[volume]["size"],
            },
        }
        status = {"readyToUse": True, "boundVolumeSnapshotContentName": name}
        apply(content, snapshot | {"status": status})

    def restore(self, name: str, volume: str) -> int:
        """Returns the status code of a CreateVolume for many writers."""
        capability = field(3, field(2, b"") + field(3, field(1, 5)))
        source = field(6, field(1, field(1, f"csi.{name}")))
        method = "Controller/CreateVolume"
        return csi(self.node, method, field(1, volume), capability, source)

    def delete(self, name: str) -> None:
        for _ in range(2):
            assert (
                csi(self.node, "Controller/DeleteSnapshot", field(1, f"csi.{name}"))
                == 0
            )


def apply_text(text: str) -> None:
    output(attempt('kubectl apply -f - <<<"$OBJECT"', OBJECT=text))


def await_bound(name: str, namespace: str = "default") -> None:
    until(
        f"{name} is bound",
        lambda: get(CLAIMS, name, namespace)["status"]["phase"] == "Bound",
        limit=100,
    )


def run_once(claim_name: str, script: str, **spec: object) -> str:
    """Runs a script in a new pod with the claim, and returns its output."""
    apply(pod("once", claim_name, IDLE, **spec))
    await_pods("once")
    text = output(run_in("once", script))
    sh("kubectl delete pod once")
    return text


def check_fs_group() -> None:
    def as_user(policy: str, script: str) -> str:
        user = {
            "runAsUser": 1000,
            "runAsGroup": 1000,
            "fsGroup": 2000,
            "fsGroupChangePolicy": policy,
        }
        return run_once("uploads", script, securityContext=user)

    group = "stat -c %g /data/dir/file"
    changed = as_user(
        "OnRootMismatch",
        f"{group}; : >>/data/dir/file; touch /data/dir/own; chgrp 1000 /data/dir/own",
    )
    assert changed == "2000", changed
    found = [
        as_user(it, "stat -c %g /data/dir/own") for it in ("OnRootMismatch", "Always")
    ]
    assert found == ["1000", "2000"], found
    passed("fsGroup reaches existing files as its policy says")


def check_names() -> None:
    name = volume_of("uploads")
    assert volumes()[name]["claim"] == "default/uploads"
    assert "default/uploads" in sh(f"{AGENT} volume list")
    assert polyfs("volume show default/uploads")["volume"]["name"] == name
    assert polyfs("volume show other/uploads")["code"] == "not_found"
    assert "dir/file" in sh(f"{AGENT} volume export default/uploads | tar t")
    sh(f"{AGENT} kubernetes set-claim default default/uploads")
    assert "several volumes" in polyfs("volume remove default/uploads")["why"]
    sh(f"{AGENT} kubernetes set-claim default none")
    passed("commands show and accept a claim, unless it is ambiguous")


def check_snapshots(snapshotter: Snapshotter) -> None:
    snapshotter.install()
    apply_text(documented("VolumeSnapshots"))
    snapshotter.take("monday")
    run_once("uploads", "echo new >/data/dir/file")
    name = volume_of("uploads")
    sh("kubectl delete pvc uploads")
    until("the snapshot's claim is deleted", lambda: name not in volumes(), limit=60)
    assert "has VolumeSnapshots" in polyfs("volume remove default/uploads --now")["why"]
    assert [it["claim"] for it in polyfs("snapshot list")] == ["default/uploads"]

    source = {"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": "monday"}
    apply(claim("tight", RWO, "1Mi", dataSource=source))
    apply_text(documented("VolumeSnapshots", 1))
    await_event("tight", "more than the 1Mi requested")
    sh("kubectl delete pvc tight")
    await_bound("uploads-monday")
    snapshotter.delete("monday")
    assert polyfs("snapshot list") == []
    sh(f"{AGENT} volume create empty")
    names = volume_of("uploads-monday"), "new", "empty"
    codes = [snapshotter.restore("monday", it) for it in names]
    assert codes == [0, 5, 6], codes
    assert polyfs("volume remove default/uploads --now")["done"]
    assert run_once("uploads-monday", "cat /data/dir/file") == "old"
    passed("a snapshot outlives its claim, and a restored claim outlives both")


def check_clone_sources() -> None:
    """The clones wait for their first pod."""

    def clone(name: str, source: str) -> Any:
        reference = {"kind": "PersistentVolumeClaim", "name": source}
        return claim(name, RWO, storageClassName="late", dataSource=reference)

    def await_protection(name: str) -> None:
        until(
            f"{name} is protected",
            lambda: (
                "polyfs/clone-source" in get(CLAIMS, name)["metadata"]["finalizers"]
            ),
            limit=60,
        )

    apply(
        storage_class("late", volumeBindingMode="WaitForFirstConsumer"),
        clone("first", "uploads-monday"),
        clone("cancelled", "uploads-monday"),
    )
    await_protection("uploads-monday")
    sh("kubectl delete pvc uploads-monday --wait=false")
    assert run_once("first", "cat /data/dir/file") == "old"
    assert get(CLAIMS, "uploads-monday")
    sh("kubectl delete pvc cancelled")
    until(
        "the source goes after its last clone",
        lambda: not get(CLAIMS, "uploads-monday"),
        limit=60,
    )

    name = volume_of("first")
    apply(clone("second", "first"))
    await_protection("first")
    sh("""kubectl delete pvc first --wait=false
        kubectl patch pvc first --type merge -p '{"metadata": {"finalizers": null}}'""")
    await_event(name, "the pending claim second is a clone")
    assert run_once("second", "cat /data/dir/file") == "old"
    until("so does a source that had no finalizer", lambda: name not in volumes(), limit=60)


def install() -> None:
    sh(f"kubectl apply -f {MANIFEST}")
    await_agents(1)
    apply(claim("uploads", RWX))
    run_once("uploads", "mkdir /data/dir; echo old >/data/dir/file")


def sources(node: Node) -> None:
    install()
    check_fs_group()
    check_names()
    check_snapshots(Snapshotter(node))
    check_clone_sources()


def restore(node: Node) -> None:
    install()
    sh("kubectl create namespace shop")
    database = claim("db", RWO, "2Gi", storageClassName="kept")
    database["metadata"] |= {"namespace": "shop", "labels": {"app": "db"}}
    copy = claim(
        "copy", RWO, dataSource={"kind": "PersistentVolumeClaim", "name": "uploads"}
    )
    apply(
        storage_class(
            "kept",
            reclaimPolicy="Retain",
            mountOptions=["noexec"],
            parameters={"exclusive": "false"},
        ),
        database,
        copy,
    )
    await_bound("db", "shop")
    await_bound("copy")
    sh(f"""k="kubectl -n polyfs"
        $k create secret generic polyfs-backup-passphrase --from-literal=passphrase=$(openssl rand -hex 16)
        $k create secret generic polyfs-backup --from-literal=TARGET=/tmp/repository
        kubectl apply -f {REPOSITORY}/kubernetes/examples/backup.yml""")
    until(
        "all volumes have a backup",
        lambda: (
            sum(bool(it["id"]) for it in polyfs("status").get("backups") or []) == 4
        ),
    )

    def objects() -> list[Any]:
        found = (
            request("GET", CLAIMS)["items"]
            + request("GET", "persistentvolumes")["items"]
        )
        return [
            (
                it["metadata"]["name"],
                it["metadata"].get("labels"),
                it["metadata"].get("annotations", {}).get("polyfs/kubernetes-cluster"),
                it["status"]["phase"],
                it["spec"] | {"claimRef": None},
            )
            for it in found
        ]

    before, name = objects(), volume_of("uploads")
    # Otherwise the schedule could back up the deletions.
    sh("kubectl -n polyfs delete ds polyfs-agent --cascade=foreground")
    sh("""kubectl delete pvc --all --all-namespaces; kubectl delete namespace shop
        kubectl delete pv --all --wait=false
        kubectl get pv -o name | xargs kubectl patch --type merge -p '{"metadata": {"finalizers": null}}'""")
    assert not objects()
    lose_all_data(node)
    sh(documented("Restoring all claims", TARGET="/tmp/repository"))
    until("all claims are as before", lambda: objects() == before, limit=60)
    sh("kubectl apply --server-side --field-manager polyfs-restore -f claims.json")
    apply(database, copy)
    assert run_once("copy", "cat /data/dir/file") == "old"
    values = {"TARGET": "/tmp/repository", "NAMESPACE/CLAIM": "shop/db", "NEW": "extra"}
    assert "shop/db" in sh(documented("Backups", 0, **values))
    assert volumes()["extra"]["claim"] is None
    sh("kubectl delete pvc uploads")
    until(
        "a restored claim's volume is deleted with it",
        lambda: name not in volumes(),
        limit=60,
    )


if __name__ == "__main__":
    case = {"sources": sources, "restore": restore}[sys.argv[1]]
    with cluster(1) as [only_node]:
        case(only_node)

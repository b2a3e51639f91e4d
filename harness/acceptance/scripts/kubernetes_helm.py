"""Follows docs/guides/kubernetes.md: kubernetes_helm.py values|helm|kustomize|apply@RELEASE|adopt@RELEASE."""

import json
import os
import re
import sys
from functools import partial
from pathlib import Path

from docker_swarm import POSTGRES
from kubernetes_cluster import (
    MANIFEST,
    REPOSITORY,
    Node,
    apply,
    await_pods,
    build_image,
    check_budget,
    claim,
    cluster,
    documented,
    get,
    pod,
    polyfs,
    request,
    run_in,
)
from kubernetes_failover import (
    Ledger,
    await_health,
    check_binary,
    load_next_release,
    start_postgres,
)
from kubernetes_single import RWX, WRITER, check_writer, volume_of, volumes
from manual import code_block
from testkit.checks import passed, timed
from testkit.commands import Done, output
from testkit.machines import ENVIRONMENT, attempt, sh, until

CACHE = os.environ["POLYFS_CACHE"]
REGISTRY = "docker.io/library"
# The default depends on the free space of this machine, which other programs change.
HEADROOM = "1GB"
TEMPLATE = "helm template polyfs kubernetes/chart -n polyfs"
guide = partial(code_block, ["kubernetes.md"])


def write_values(tag: str, *more: str) -> None:
    base = guide("Installing the chart", REGISTRY=REGISTRY, TAG=tag)
    settings = f"settings: {{POLYFS_HEADROOM: {HEADROOM}}}\n"
    Path("values.yaml").write_text(base + settings + "".join(more))


def write_kustomization() -> None:
    sh(f"mkdir overlay; cp {MANIFEST} overlay")
    settings = f"400Mi, POLYFS_HEADROOM={HEADROOM}"
    replaced = {"REGISTRY": REGISTRY, "TAG": "latest", "500GB": settings}
    labels = "labels: [{pairs: {team: storage}, includeSelectors: true}]\n"
    text = guide("Kustomize", **replaced) + labels
    Path("overlay/kustomization.yaml").write_text(text)


def check_class_parameters() -> None:
    def render(parameters: dict[str, object]) -> Done:
        setting = f"storageClasses.a.parameters={json.dumps(parameters)}"
        return attempt(f"{TEMPLATE} --set-json '{setting}'")

    good_and_bad: dict[str, tuple[object, object]] = {
        "csi.storage.k8s.io/fstype": ("polyfs", "ext4"),
        "disks": ("SSD", "ssd,hdd"),
        "erasure_after": ("1day 12h", 7),
        "exclusive": (False, "maybe"),
        "files": ("1.5M", 0),
        "for": ("database", "web"),
        "gid": ("0", -1),
        "local": ("Yes", 2),
        "metadata": ("Durable", "lazy"),
        "mode": ("u=rwx,g=rx", "999"),
        "replicas": (1, 2),
        "schedule": ("15min:4, daily=7", "hourly"),
        "snapshot-dir": ("root", "hidden"),
        "snapshot-limit": ("1.5 GiB", "10%"),
        "timeout": ("5min", "soon"),
        "uid": (1000000, "postgres"),
    }
    good = {key: pair[0] for key, pair in good_and_bad.items()}
    bad = {key: pair[1] for key, pair in good_and_bad.items()}
    output(render(good))
    output(render({"from": "shop/db@monday", "csi.storage.k8s.io/other": ""}))
    for key, value in (bad | {"size": "1G", "replica": 1, "from": "db"}).items():
        done = render(good | {key: value})
        assert done.returncode and key in done.stderr, done
    passed("bad parameters of a class are named")


def values() -> None:
    """Needs no cluster."""
    monitor = guide("The console and Prometheus", 1)
    write_values("1.10", guide("Scheduled backups"), monitor)
    flags = "snapshots.enabled=true,kubeletDir=/k0s/,hostDir=/opt/p,disks={/a,/b}"
    text = sh(f"{TEMPLATE} -n other -f values.yaml --set '{flags}'")
    assert set(re.findall(r"namespace: \W?(\w+)", text)) == {"other"}
    assert "/var/lib" not in text and "polyfs:latest" not in text
    assert text.count("imagePullSecrets") == text.count(" containers:") == 6
    for part in 'files: "1000000"', '"/a,/b"', "port: 7781", "/k0s/plugins", ":1.10":
        assert part in text, part
    assert "kind: StorageClass" not in sh(
        f"{TEMPLATE} --set storageClasses.polyfs.enabled=false"
    )
    passed("the values reach every object")
    assert "kind: ResourceQuota" in text and "maxUnavailable: 0" not in text
    assert text.count("seLinuxOptions: {type: spc_t}") == 3
    passed("the objects suit GKE, AKS and SELinux")
    for bad in (
        "kubeletdir=/a",
        "hostDir=/",
        "disks={relative}",
        "image.repository=polyfs:1",
        "settings.POLYFS_HEADROM=1",
        "storageClasses.a.parameters.mode=750",
        "storageClasses.a.mountOptions={hard}",
        "console.port=0",
        "backups.enabled=true",
    ):
        done = attempt(f"{TEMPLATE} --set '{bad}'")
        assert done.returncode and bad.split("=")[0].split(".")[-1] in done.stderr, done
    passed("bad values are named")
    check_class_parameters()
    write_kustomization()
    text = sh("kubectl kustomize overlay")
    assert set(re.findall(r"namespace: (\S+)", text)) == {"storage"}
    passed("Kustomize moves every object")


def define_resource(group: str, kind: str, plural: str, scope: str) -> None:
    """A stand-in without a schema or a controller."""
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {"name": "v1", "served": True, "storage": True}
    annotations = {"api-approved.kubernetes.io": "unapproved, for a test"}
    apply(
        {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{plural}.{group}", "annotations": annotations},
            "spec": {
                "group": group,
                "scope": scope,
                "names": {"kind": kind, "plural": plural},
                "versions": [version | {"schema": {"openAPIV3Schema": schema}}],
            },
        }
    )


def await_endpoints(nodes: list[Node]) -> None:
    def addresses() -> set[str]:
        subsets = get("endpoints", "polyfs-console", "polyfs").get("subsets", [])
        return {it["ip"] for each in subsets for it in each.get("addresses", [])}

    expected = {it.address for it in nodes}
    until("the Service has the storage nodes", lambda: addresses() == expected)


def check_monitor(nodes: list[Node]) -> None:
    """Follows the ServiceMonitor's references, as the operator would."""
    kubectl = "kubectl -n polyfs get"
    spec = json.loads(sh(f"{kubectl} servicemonitor polyfs -o json"))["spec"]
    service = get("services", "polyfs-console", "polyfs")
    labels = service["metadata"]["labels"]
    assert spec["selector"]["matchLabels"].items() <= labels.items()
    [endpoint], [port] = spec["endpoints"], service["spec"]["ports"]
    assert endpoint["port"] == port["name"]
    secret = "secret {name} -o jsonpath={{.data.{key}}}".format(
        **endpoint["authorization"]["credentials"]
    )
    token = sh(f"{kubectl} {secret} | base64 -d")
    await_endpoints(nodes)
    for node in nodes:
        url = f"http://{node.address}:{port['targetPort']}/metrics"
        assert volume_of("shared") in sh(f"curl -fsS --oauth2-bearer '{token}' {url}")
    passed("the ServiceMonitor leads to the metrics of volumes")


def start_workloads(nodes: list[Node], checkout: Path = REPOSITORY) -> Ledger:
    await_health(3)
    apply(claim("shared", RWX), pod("writer", "shared", WRITER))
    ledger = start_postgres(nodes, checkout)
    await_pods("writer")
    return ledger


def upgrade(nodes: list[Node], ledger: Ledger, commands: str) -> None:
    first = len(ledger.commits)
    with timed("upgrade"):
        sh(commands)
    check_binary(nodes)
    await_health(3)
    check_budget(3)
    ledger.await_commits()
    check_writer()
    waits = [it.acknowledged - it.sent for it in ledger.commits[first:]]
    print(f"figure slowest of {len(waits)} commits {max(waits):.1f} s")
    passed("the upgrade failed no call")


def reinstall(nodes: list[Node], ledger: Ledger, remove: str, install: str) -> None:
    # The test's image lacks the stop signal with which PostgreSQL ends its sessions.
    ledger.query(
        "select pg_terminate_backend(pid) from pg_stat_activity"
        " where client_addr is not null and pid <> pg_backend_pid()"
    )
    sh("kubectl scale sts postgres --replicas 0; kubectl delete pods --all")
    sh(remove)
    until("no pod is left", lambda: not request("GET", "pods")["items"])
    assert not any(it.mounts() or it.processes("polyfs") for it in nodes)
    sh(install)
    sh("kubectl scale sts postgres --replicas 1")
    ledger.connect()
    ledger.verify()
    sh(f"{POSTGRES}/pg_amcheck --install-missing --heapallindexed '{ledger.server}'")
    passed("a second installation has all data")


def reinstall_chart(nodes: list[Node], ledger: Ledger) -> None:
    # The namespace still exists.
    install = guide("Installing the chart", 1).split("\n", 2)[2]
    reinstall(nodes, ledger, guide("Uninstalling the chart"), install)


def helm(nodes: list[Node]) -> None:
    define_resource(
        "monitoring.coreos.com", "ServiceMonitor", "servicemonitors", "Namespaced"
    )
    for node in nodes:
        node.sh("mkdir -p /mnt/a")
    sh("kubectl label node node1 node2 pool=storage")
    write_values("latest")
    with timed("installation"):
        sh(guide("Installing the chart", 1))
    await_endpoints(nodes[:2])
    has_data = [(it.home / "root/mnt/a/polyfs-node").is_dir() for it in nodes]
    assert has_data == [True, True, False]
    sh("""kubectl label node node3 pool=storage
        kubectl -n polyfs delete pod -l app.kubernetes.io/component=agent --field-selector spec.nodeName=node3""")
    apply(claim("hourly", RWX, storageClassName="polyfs-hourly"))
    ledger = start_workloads(nodes)
    assert volumes()[volume_of("hourly")]["files"] == 1000000
    write_values("latest", "hostDir: /elsewhere")
    assert "this installation uses" in attempt(guide("Upgrading the chart")).stderr

    sh(guide("The console and Prometheus"))
    sh("""create="kubectl -n polyfs create secret generic"; $create polyfs-backup
        $create polyfs-backup-passphrase --from-literal=passphrase=$(openssl rand -hex 16)""")
    backups = guide("Scheduled backups", **{"s3://BUCKET": "/tmp"})
    write_values("next", backups, guide("The console and Prometheus", 1))
    load_next_release(nodes)
    upgrade(nodes, ledger, guide("Upgrading the chart", upgrade="upgrade --wait"))
    for found in get("pods", namespace="polyfs")["items"]:
        assert found["spec"]["imagePullSecrets"] == [{"name": "registry"}], found
    check_monitor(nodes)
    until(
        "the schedule has made a backup",
        lambda: any(it["id"] for it in polyfs("status").get("backups") or []),
    )
    reinstall_chart(nodes, ledger)


def feature_level() -> int:
    return int((polyfs("status").get("feature_level") or {"current": 0})["current"])


def from_release(nodes: list[Node], commit: str, is_adopted: bool) -> None:
    sh(f"""mkdir source; git -C {REPOSITORY} archive {commit} | tar x -C source
        sh source/docker/rootfs.sh {CACHE}/polyfs-{commit}/polyfs released""")
    image = build_image("released", "polyfs:released")
    for node in nodes:
        node.load(image)
    sh(documented("Settings", 0, **{"20%": HEADROOM}))
    settings = get("configmaps", "polyfs-settings", "polyfs")
    sh("sed s/:latest/:released/ source/kubernetes/polyfs.yml | kubectl apply -f -")
    ledger = start_workloads(nodes, Path("source"))
    level = feature_level()
    load_next_release(nodes)
    Path("values.yaml").write_text("image: {tag: next}")
    install = documented("Install", REGISTRY=REGISTRY, TAG="next")
    adopt = guide("From the manifest to Helm")
    upgrade(nodes, ledger, adopt if is_adopted else install)
    until("the feature level rises", lambda: feature_level() > level)
    ledger.await_commits()
    assert get("configmaps", "polyfs-settings", "polyfs") == settings
    if is_adopted:
        # kubectl's old ownership of a field must not block a later change.
        sh(
            "helm upgrade polyfs kubernetes/chart -n polyfs -f values.yaml"
            " --set resources.host.requests.cpu=50m"
        )
        reinstall_chart(nodes, ledger)
    else:
        reinstall(nodes, ledger, f"kubectl delete -f {MANIFEST}", install)


def check_agent_rights() -> None:
    account = "kubectl -n storage --as system:serviceaccount:storage:polyfs-agent"

    def may(action: str) -> str:
        return attempt(f"{account} auth can-i {action}").stdout.strip()

    assert may("patch rs/polyfs-guard --subresource scale") == "yes"
    for kind in "pods", "deploy", "rs/polyfs-guard", "ds/polyfs-host", "sts", "jobs":
        for verb in "create", "patch", "update":
            assert may(f"{verb} {kind}") == "no", (verb, kind)
    passed("an agent can neither create nor change a pod")


def check_recreate() -> None:
    apply(claim("app", "ReadWriteOncePod"))
    Path("app.yml").write_text(documented("Deployments", IMAGE="app:1"))
    wait = "kubectl rollout status deploy/app --timeout 150s"
    sh(f"kubectl apply -f app.yml; {wait}")
    output(run_in("deploy/app", "echo kept >/data/file"))
    sh(f"kubectl rollout restart deploy/app; {wait}")
    assert output(run_in("deploy/app", "cat /data/file")) == "kept"
    passed("Recreate hands an exclusive volume to the next pod")


def free_full_cluster() -> None:
    apply(claim("large", RWX), pod("filler", "large"))
    await_pods("filler")
    write = "dd if=/dev/urandom of=/data/large bs=1M conv=fsync count="
    assert "No space" in run_in("filler", f"{write}900").stderr
    name = volume_of("large")
    sh("kubectl delete pod/filler pvc/large")
    until("it is deleted", lambda: not request("GET", f"persistentvolumes/{name}"))
    assert "No space" in run_in("deploy/app", f"{write}50").stderr
    replaced = {"-n polyfs": "-n storage", "NAMESPACE/CLAIM": "default/large"}
    sh(documented("Freeing a full cluster", 0, **replaced))
    until("writes succeed", lambda: not run_in("deploy/app", f"{write}50").returncode)


def kustomize() -> None:
    group = "snapshot.storage.k8s.io"
    define_resource(group, "VolumeSnapshotClass", "volumesnapshotclasses", "Cluster")
    write_kustomization()
    sh("kubectl apply -k overlay; kubectl -n storage rollout status ds/polyfs-agent")
    assert get("configmaps", "polyfs-cluster", "kube-system")
    guards = (
        "kubectl -n storage wait pdb/polyfs --for jsonpath={.status.currentHealthy}"
    )
    sh(f"{guards}=1")
    check_agent_rights()
    sh(f"""{TEMPLATE} -n storage --set snapshots.enabled=true -s templates/snapshotter.yaml |
        kubectl create --dry-run=server -f -""")
    check_recreate()
    free_full_cluster()
    sh("kubectl drain node1 --ignore-daemonsets --timeout 150s")
    passed("the budget opens for a drain")
    sh(f"{guards}=0; kubectl uncordon node1; {guards}=1")
    passed("an uncordoned node gets a new guard")


if __name__ == "__main__":
    ENVIRONMENT["PATH"] += f":{CACHE}/bin"
    Path("kubernetes").symlink_to(REPOSITORY / "kubernetes")
    case, _, release = sys.argv[1].partition("@")
    if case == "values":
        values()
    elif case == "kustomize":
        with cluster(1):
            kustomize()
    else:
        with cluster(3) as all_nodes:
            if release:
                from_release(all_nodes, release, case == "adopt")
            else:
                helm(all_nodes)

"""A real Kubernetes cluster for tests, without a registry, DNS or kube-proxy.

The calling script is the first process of new PID, mount and network namespaces, and runs the
control plane. Each node has its own namespaces, root directory and cgroups. The working
directory holds polyfs.tar, and POLYFS_KUBERNETES_ROOT has the programs.
"""

import contextlib
import hashlib
import http.client
import json
import os
import signal
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from docker_hosts import build_app
from manual import GUIDES, code_block
from testkit.checks import passed
from testkit.commands import Done, output
from testkit.disks import Disk
from testkit.machines import (
    CGROUP,
    ENVIRONMENT,
    WORK,
    Machine,
    attempt,
    create_switch,
    sh,
    until,
)
from testkit.processes import command_lines

TOOLS = os.environ["POLYFS_KUBERNETES_ROOT"]
REPOSITORY = Path(__file__).resolve().parents[3]
MANIFEST = REPOSITORY / "kubernetes/polyfs.yml"
SERVER, SERVICE = "10.77.0.254", "10.96.0.1"
ENVIRONMENT["PATH"] = f"{TOOLS}/bin:{ENVIRONMENT['PATH']}"
ENVIRONMENT["KUBECONFIG"] = str(WORK / "share/admin.conf")
IDLE = "trap exit TERM INT; sleep 1000000 & wait"
KEY = (
    "-config /dev/null -x509 -days 2 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
)
# The API server listens on port 443, so its Service needs no proxy.
CONTROL_PLANE = f"""
ip address add {SERVICE}/32 dev lo
cd share
daemon() {{ "$@" >"../$1.log" 2>&1 </dev/null & }}
daemon etcd --data-dir ../etcd --unsafe-no-fsync
daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {SERVER} --secure-port 443 \
    --tls-cert-file admin.crt --tls-private-key-file admin.key --client-ca-file ca.crt \
    --kubelet-client-certificate admin.crt --kubelet-client-key admin.key --kubelet-preferred-address-types InternalIP \
    --service-account-issuer https://kubernetes.default.svc \
    --service-account-key-file admin.crt --service-account-signing-key-file admin.key \
    --service-cluster-ip-range {SERVICE}/24 --authorization-mode Node,RBAC --allow-privileged ${{SERVER_FLAGS-}}
for _ in $(seq 300); do
    ! curl -sf --cacert ca.crt --cert admin.crt --key admin.key https://{SERVER}/readyz || break
    sleep 1
done
daemon kube-controller-manager --kubeconfig admin.conf --leader-elect=false --secure-port 0 \
    --root-ca-file ca.crt --flex-volume-plugin-dir "$HOME/flex"
daemon kube-scheduler --kubeconfig admin.conf --leader-elect=false --secure-port 0
"""


def create_identity(name: str, subject: str) -> None:
    sh(f"""cd share; openssl req {KEY} -CA ca.crt -CAkey ca.key -subj {subject} \
        -keyout {name}.key -out {name}.crt -addext subjectAltName=IP:{SERVER},IP:{SERVICE}""")
    cluster = {"server": f"https://{SERVER}", "certificate-authority": "ca.crt"}
    user = {"client-certificate": f"{name}.crt", "client-key": f"{name}.key"}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": user}],
    }
    Path(f"share/{name}.conf").write_text(json.dumps(config))


def request(method: str, path: str, body: object = None) -> Any:
    """Calls the core API, which is far cheaper than kubectl. A missing object is empty."""
    context = ssl.create_default_context(cafile="share/ca.crt")
    context.load_cert_chain("share/admin.crt", "share/admin.key")
    connection = http.client.HTTPSConnection(SERVER, context=context, timeout=120)
    with contextlib.closing(connection):
        headers = {"content-type": "application/json"}
        connection.request(
            method, f"/api/v1/{path}", json.dumps(body) if body else None, headers
        )
        response = connection.getresponse()
        text = response.read()
    assert response.status < 300 or response.status == 404, text
    return {} if response.status == 404 else json.loads(text)


def get(resource: str, name: str = "", namespace: str = "default") -> Any:
    return request("GET", f"namespaces/{namespace}/{resource}/{name}")


def apply(*objects: object) -> None:
    listing = {"apiVersion": "v1", "kind": "List", "items": objects}
    Path("objects.json").write_text(json.dumps(listing))
    sh("kubectl apply --validate=false -f objects.json")


def documented(heading: str, index: int = 0, **values: str) -> str:
    """A code block under a heading of the manual, with values for its placeholders."""
    pages = [it.name for it in GUIDES.glob("kubernetes*.md")]
    return code_block(pages, heading, index, **values)


def polyfs(arguments: str) -> Any:
    """Runs a command as the documentation does, and returns its JSON."""
    command = f"kubectl -n polyfs exec ds/polyfs-agent -- polyfs {arguments} --json"
    return json.loads(attempt(command).stdout or "{}")


def is_ready(pod: Any) -> bool:
    conditions = pod.get("status", {}).get("conditions", [])
    is_up = any(it["type"] == "Ready" and it["status"] == "True" for it in conditions)
    return is_up and "deletionTimestamp" not in pod["metadata"]


def await_pods(*names: str) -> None:
    until(
        f"{', '.join(names)} running",
        lambda: all(is_ready(get("pods", it)) for it in names),
    )


def pods_of(*components: str) -> list[Any]:
    pods, label = (
        get("pods", namespace="polyfs")["items"],
        "app.kubernetes.io/component",
    )
    return [it for it in pods if it["metadata"]["labels"][label] in components]


def count_guards() -> int:
    return sum(map(is_ready, pods_of("guard")))


def check_budget(guards: int) -> None:
    """While nothing is drained, the budget refuses evictions, but has no limit that AKS rejects."""
    until(
        "each node has a guard",
        lambda: count_guards() == len(pods_of("guard")) == guards,
    )

    def is_closed() -> bool:
        budget = json.loads(sh("kubectl -n polyfs get pdb polyfs -o json"))
        seen = [
            budget["status"].get(it) for it in ("observedGeneration", "currentHealthy")
        ]
        return [*budget["spec"]] == ["selector"] and seen == [
            budget["metadata"]["generation"],
            guards,
        ]

    until("the budget has no limit", is_closed)
    name = pods_of("guard")[0]["metadata"]["name"]
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    path = f"/api/v1/namespaces/polyfs/pods/{name}/eviction"
    done = attempt(
        f'kubectl create --raw {path} -f - <<<"$BODY"', BODY=json.dumps(body)
    )
    assert done.returncode and "disruption budget" in done.stderr, done


def await_agents(count: int) -> None:
    def are_ready() -> bool:
        pods = pods_of("agent", "host")
        return len(pods) == 2 * count and all(map(is_ready, pods))

    until("all PolyFS pods are ready", are_ready, limit=400)


def await_event(name: str, text: str) -> None:
    def is_recorded() -> bool:
        events = get("events")["items"]
        return any(
            it["involvedObject"]["name"] == name and text in it["message"]
            for it in events
        )

    until(f"{name} has the event: {text}", is_recorded)


def claim(name: str, mode: str, size: str = "1Gi", **spec: object) -> Any:
    defaults = {
        "storageClassName": "polyfs",
        "accessModes": [mode],
        "resources": {"requests": {"storage": size}},
    }
    kind = {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
    return kind | {"metadata": {"name": name}, "spec": defaults | spec}


def pod(name: str, claim_name: str, script: str = IDLE, **spec: object) -> Any:
    """A pod with the claim at /data."""
    container = {
        "name": "main",
        "image": "app:1",
        "command": ["sh", "-ec", script],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    defaults = {
        "containers": [container],
        "volumes": [
            {"name": "data", "persistentVolumeClaim": {"claimName": claim_name}}
        ],
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 2,
    }
    kind = {"apiVersion": "v1", "kind": "Pod"}
    return kind | {"metadata": {"name": name}, "spec": defaults | spec}


def run_in(name: str, script: str) -> Done:
    return attempt('kubectl exec "$POD" -- sh -ec "$SCRIPT"', POD=name, SCRIPT=script)


def build_image(directory: str, tag: str, **config: object) -> Path:
    """Packs a directory in the format of `docker save`."""
    sh(f"mkdir -p image; tar c -f image/layer.tar -C {directory} .")
    digest = hashlib.sha256(Path("image/layer.tar").read_bytes()).hexdigest()
    description = {
        "os": "linux",
        "architecture": sh("dpkg --print-architecture"),
        "config": {"Env": ["PATH=/bin:/usr/bin"]} | config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [tag], "Layers": ["layer.tar"]}]
    Path("image/config.json").write_text(json.dumps(description))
    Path("image/manifest.json").write_text(json.dumps(manifest))
    sh(
        f"tar c -f share/{directory}.tar -C image manifest.json config.json layer.tar; rm -r image"
    )
    return Path(f"share/{directory}.tar")


class Node(Machine):
    def __init__(self, number: int, has_disk: bool) -> None:
        super().__init__("node", number)
        sh(f"mkdir -p {self.name}/{{root,state}}")
        sh(f"ip route add 10.244.{number}.0/24 via {self.address}")
        self.disk = Disk(self.home / "state") if has_disk else None
        create_identity(self.name, f"/O=system:nodes/CN=system:node:{self.name}")
        # Below the caller's cgroups, so that its limits apply and kubelet sees no others.
        self.cgroups = []
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers:
                parent = Path(
                    f"/sys/fs/cgroup/{controllers.removeprefix('name=')}{path}"
                )
                self.cgroups.append(parent / f"{CGROUP}-{self.name}")

    def power_on(self) -> None:
        for cgroup in self.cgroups:
            cgroup.mkdir()
            if (cgroup / "cpuset.cpus").exists():
                sh(f"cp {cgroup.parent}/cpuset.{{cpus,mems}} {cgroup}")
        enter = "".join(f"echo 0 >{it}/cgroup.procs; " for it in self.cgroups)
        unshare = "unshare --net --pid --ipc --uts --cgroup --mount-proc --kill-child"
        init = Path(__file__).with_name("kubernetes_node.sh")
        script = f"{enter} exec {unshare} bash {init} {self.number} {TOOLS}"
        self.boot("bash", "-ec", script, log="node.log", env={"PATH": "/usr/sbin:/usr/bin"})
        self.connect()

    def power_off(self) -> None:
        super().power_off()
        for cgroup in filter(Path.exists, self.cgroups):
            sh(
                f"for _ in $(seq 100); do ! find {cgroup} -depth -type d -delete || exit 0; sleep 0.2; done; exit 1"
            )

    def attempt(self, script: str) -> Done:
        enter = (
            f"nsenter -t {self.pid} -m -n -p -u env PATH=/tools/bin:/usr/sbin:/usr/bin"
        )
        return attempt(f'{enter} bash -euo pipefail -c "$SCRIPT"', SCRIPT=script)

    def load(self, image: Path) -> None:
        self.sh(f"ctr -n k8s.io images import /{image}")

    def mounts(self) -> list[str]:
        """The mount points of PolyFS."""
        lines = Path(f"/proc/{self.pid}/mounts").read_text().splitlines()
        return [line.split()[1] for line in lines if line.startswith("polyfs ")]

    def processes(self, *words: str) -> list[int]:
        """The processes of this node and its pods that have all these arguments."""
        found = {}
        for pid, arguments in command_lines():
            with contextlib.suppress(OSError):
                is_here = f"{CGROUP}-{self.name}" in Path(f"/proc/{pid}/cgroup").read_text()
                if is_here and set(words) <= {os.path.basename(a) for a in arguments}:
                    parent = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1]
                    found[pid] = int(parent), arguments
        # Until it calls exec, a child has its parent's arguments.
        return [
            pid
            for pid, (parent_pid, arguments) in found.items()
            if parent_pid not in found or found[parent_pid][1] != arguments
        ]

    def kill(self, *words: str) -> None:
        """Waits for the process, which may be between two runs."""

        def is_killed() -> bool:
            with contextlib.suppress(ProcessLookupError):
                if found := self.processes(*words):
                    assert len(found) == 1, (words, found)
                    os.kill(found[0], signal.SIGKILL)
                    return True
            return False

        until(f"{' '.join(words)} is killed on {self.name}", is_killed)


def print_diagnosis() -> None:
    print(
        attempt("""set +e; exec 2>&1; k="kubectl --request-timeout 10s"
        $k get -A pods,pvc; $k get -A events --field-selector type=Warning | tail -n 20
        tail -n 15 node*/root/var/log/pods/polyfs_*/*/*.log; tail -n 5 node*/node.log""").stdout
    )


@contextlib.contextmanager
def cluster(
    count: int, has_disks: bool = False, server_flags: str = ""
) -> Iterator[list[Node]]:
    """Yields ready nodes that have the images polyfs:latest and app:1."""
    is_unified = Path("/sys/fs/cgroup/cgroup.controllers").exists()
    assert not is_unified, "the test nodes need cgroup v1"
    create_switch()
    sh(f"""mkdir share; mv polyfs.tar share; cd share
        openssl req {KEY} -subj /CN=test -keyout ca.key -out ca.crt \
            -addext basicConstraints=critical,CA:TRUE -addext keyUsage=keyCertSign""")
    create_identity("admin", "/O=system:masters/CN=admin")
    build_app()
    # It is also the image of the pods' sandboxes.
    app = build_image("app", "app:1", Cmd=["sh", "-c", IDLE])
    nodes = [Node(number + 1, has_disks) for number in range(count)]
    try:
        output(attempt(CONTROL_PLANE, SERVER_FLAGS=server_flags))
        passed("the control plane is up")
        for node in nodes:
            node.power_on()
        for node in nodes:
            node.sh("for _ in $(seq 100); do ! ctr version || break; sleep 0.5; done")
            node.load(app)
            node.load(Path("share/polyfs.tar"))

        def accepts_pods() -> bool:
            found = request("GET", "nodes")["items"]
            untainted = [
                it for it in found if is_ready(it) and not it["spec"].get("taints")
            ]
            return len(untainted) == count and bool(get("serviceaccounts", "default"))

        until("the nodes are ready", accepts_pods)
        yield nodes
    except BaseException:
        print_diagnosis()
        raise
    finally:
        for node in nodes:
            node.disk = None
            node.power_off()

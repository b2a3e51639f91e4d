"""One real node with a noexec disk and a PID limit, whose host pod lacks kubelet's directory."""

from pathlib import Path

from kubernetes_cluster import (
    MANIFEST,
    Node,
    apply,
    await_agents,
    await_event,
    await_pods,
    claim,
    cluster,
    pod,
    run_in,
)
from testkit.checks import passed
from testkit.commands import output
from testkit.machines import sh, until

STATE = "/var/lib/polyfs-kubernetes"
DISK_BYTES = 2000 << 20


def install(node: Node) -> None:
    node.sh(f"mkdir /wrong; mount -t tmpfs -o noexec,size={DISK_BYTES} none {STATE}")
    sh(f"sed s,/var/lib/kubelet,/wrong,g {MANIFEST} | kubectl apply -f -")
    until("the host pod runs", lambda: node.processes("kubernetes", "host"))
    sh(f"kubectl apply -f {MANIFEST}")
    await_agents(1)
    assert "noexec" in node.attempt(f"sh {STATE}/polyfs status").stderr
    assert int(node.sh(f"cat {STATE}/node/.headroom")) == DISK_BYTES * 22 // 100
    passed("the node's mount stays noexec, and the headroom is 22%")


def count_threads(node: Node) -> int:
    found = node.processes("mount") + node.processes("fuse-abort-on-exit")
    return sum(len(list(Path(f"/proc/{it}").glob("task/*"))) for it in found)


def exchange(writer: str, reader: str) -> None:
    """The reader has its own mount, whose cached pages each round invalidates."""
    for _ in range(3):
        write = "dd if=/dev/urandom of=/data/file bs=1M count=4 conv=notrunc,fsync"
        wanted = output(run_in(writer, f"{write}; md5sum /data/file"))
        assert output(run_in(reader, "md5sum /data/file")) == wanted


def check(node: Node) -> None:
    reader = pod("reader", "a")
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = True
    apply(*(claim(it, "ReadWriteMany") for it in "ab"), pod("writer", "a"), reader)
    # The supervisor holds a mount for 60 s by itself, and sweeps every 10 s.
    apply(pod("late", "a", "sleep 80; echo kept >/data/late; sleep 1000"))
    await_pods("writer", "reader", "late")
    exchange("writer", "reader")
    until("two idle mounts have 16 threads", lambda: count_threads(node) == 16, limit=60)

    (supervisor,) = node.processes("kubernetes", "host")
    groups = Path(f"/proc/{supervisor}/cgroup").read_text()
    own = Path("/sys/fs/cgroup/pids" + groups.split(":pids:")[1].split("\n")[0])
    assert any(own.parent.is_relative_to(it) for it in node.cgroups), own
    limit = own.parent / "pids.max"
    limit.write_text("1")
    exchange("writer", "reader")
    passed("the mounts and the storage node work although no thread can start")
    apply(pod("refused", "b"))
    await_event("refused", "podPidsLimit")
    limit.write_text("max")
    await_pods("refused")

    until("mounts in use stay", lambda: run_in("reader", "cat /data/late").stdout)
    sh("kubectl delete pod --all")
    until("unused mounts stop", lambda: not node.mounts())


if __name__ == "__main__":
    with cluster(1) as nodes:
        install(*nodes)
        check(*nodes)

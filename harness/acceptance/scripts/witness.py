"""Tests two storage nodes and a witness: witness.py BINARY TOOLS CASE.

It runs as testkit/cluster.py describes.
"""

import errno
import os
import random
import re
import shutil
import statistics
import time
from pathlib import Path
from typing import Any

from backups import MIB, assert_restores, backup, listing
from testkit.checks import fails, passed
from testkit.cluster import BINARY, SIZES, Cluster, main, mount_at, polyfs, run, until
from testkit.commands import Process, kill, sh, spawn, stop
from testkit.trees import Tree

DATA = random.randbytes(4 * MIB)
WITNESS = 2
INLINE_BYTES = 32 << 10


class WitnessedCluster(Cluster):
    """The third machine is small, and joins last."""

    def __init__(self, third: str = "--capacity 300MiB --witness") -> None:
        self.roles = ["", "", third]
        super().__init__(1)
        for number in (1, WITNESS):
            self.nodes.append(self.start_node(number))
            self.wait(lambda it: len(it["nodes"]) == len(self.nodes))
        self.wait_until_ok()

    def start_node(self, number: int) -> Process:
        self.flags = self.roles[number]
        return super().start_node(number)

    def wait_until_ok(self) -> None:
        def is_ok(found: Any) -> bool:
            roles = [(it["state"], it["witness"]) for it in found["nodes"]]
            wanted = [("alive", "--witness" in it) for it in self.roles]
            return found["health"] == "ok" and roles == wanted

        self.wait(is_ok)

    def wait_for_reason(self, text: str) -> None:
        self.wait(lambda it: text in str(it["why"]))

    def restart(self, number: int, flags: str) -> None:
        stop(self.nodes[number])
        self.roles[number] = flags
        self.nodes[number] = self.start_node(number)
        self.wait_until_ok()


def save(tree: Tree, name: str, content: bytes = DATA) -> None:
    with open(tree.root / name, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def has_data(number: int) -> bool:
    files = (it for it in Path(f"c1/n{number}").rglob("*") if it.is_file())
    return any(DATA[MIB : MIB + 64] in it.read_bytes() for it in files)


def check_service() -> None:
    cluster = WitnessedCluster()
    tree = cluster.mount("default")
    save(tree, "first")
    assert has_data(0) and has_data(1) and not has_data(WITNESS)
    assert "n3 (witness)" in run("status")
    assert shutil.disk_usage(tree.root).free > 300 * MIB
    run("volume set default --erasure-after 1h", 1, "a witness holds no file data")
    passed("a witness holds no data, and does not limit the space")

    for number in range(3):
        kill(cluster.nodes[number])
        save(tree, f"without-{number}")
        sh(f"fallocate -l 8M {tree.root}/allocated-{number}")
        if number != WITNESS:
            cluster.wait_for_reason(f"only on the disk of node n{2 - number}")
        cluster.nodes[number] = cluster.start_node(number)
        cluster.wait_until_ok()
    passed("any one machine may fail, and status names the sole copy")

    run("scrub")
    assert "all is well" in run("fsck")
    expected, url = listing(tree.root), Tree("repository").url
    backup(f"create default {url}")
    assert_restores(expected, url)
    passed("scrub, fsck and backups")

    cluster.restart(WITNESS, "--capacity 300MiB")
    assert has_data(WITNESS)
    assert "--witness" in run("status")
    assert shutil.disk_usage(tree.root).free < 300 * MIB
    passed("the witness becomes a storage node, whose small disk limits df")

    cluster.restart(WITNESS, "--capacity 300MiB --witness")
    kill(cluster.nodes[0])
    cluster.unmount("default")
    assert listing(cluster.mount("default").root) == expected
    passed("it becomes a witness again")


def recover_missed_append() -> None:
    """The survivor has caught up its metadata, and a chmod has hidden the write. Only the witness's log shows what it lacks."""
    cluster = WitnessedCluster()
    tree = cluster.mount("default")
    save(tree, "log", DATA[:100_000])
    cluster.wait_until_ok()
    kill(cluster.nodes[1])
    with open(tree.root / "log", "ab", buffering=0) as file:
        file.write(DATA[:100_000])
        os.fsync(file.fileno())
    (tree.root / "log").chmod(0o600)
    cluster.unmount("default")
    kill(cluster.nodes[0])
    cluster.nodes[1] = cluster.start_node(1)
    # That commits in the metadata region, so the node has caught up with the witness there.
    until("a volume is created", lambda: polyfs("volume create later", None).returncode == 0)
    kill(*cluster.nodes[1:])
    run("recover --data c1/n2 c1/n1 --yes")
    cluster.nodes = [cluster.start_node(number) for number in (1, WITNESS)]
    cluster.wait(lambda it: it["volumes"])
    with open(cluster.mount("default").root / "log", "rb", buffering=0) as file:
        assert os.pread(file.fileno(), 4096, 0) == DATA[:4096]
        fails(errno.EIO, os.pread, file.fileno(), 4096, 150_000)
    passed("an append that only the lost node had gives EIO, not zeros")
    cluster.destroy()


def check_rescue() -> None:
    recover_missed_append()
    cluster = WitnessedCluster()
    tree = cluster.mount("default")
    save(tree, "large")
    tree.put("small", b"small")
    cluster.unmount("default")
    cluster.wait_until_ok()
    # A stale mount shows only what its replica has applied, and can prove to be complete.
    time.sleep(10)
    kill(*cluster.nodes[:WITNESS])
    mount = mount_at("stale", "--stale")
    assert Path("stale/small").read_bytes() == b"small"
    fails(errno.EIO, Path("stale/large").read_bytes)
    stop(mount)
    kill(cluster.nodes[WITNESS])
    cluster.nodes[1] = cluster.start_node(1)
    mount = mount_at("stale", "--stale")
    assert Path("stale/large").read_bytes() == DATA
    stop(mount)
    kill(cluster.nodes[1])
    passed("a stale mount reads a storage node, and gets no zeros from a witness")

    assert polyfs("salvage --data c1/n2 --to partial", None).returncode != 0
    run("salvage --data c1/n2 c1/n1 --to rescued")
    assert [it.read_bytes() for it in Path("rescued").rglob("large")] == [DATA]
    passed("salvage")

    run("recover --data c1/n2 c1/n1 --yes")
    cluster.nodes = [cluster.start_node(number) for number in (1, WITNESS)]
    cluster.wait(lambda it: it["volumes"])
    shutil.rmtree("c1/n0")
    cluster.nodes.append(cluster.start_node(0))
    cluster.wait(lambda it: it["health"] == "ok" and len(it["nodes"]) == 3)
    kill(cluster.nodes[0])
    assert cluster.mount("default").get("large") == DATA
    passed("recover, and a new storage node")
    cluster.destroy()

    Cluster(2, 1, "--max-feature-level 10")
    node = "node --data late --listen 127.0.2.9 --witness"
    run(node, 1, "--witness needs feature level 11")
    run(f"{node} --copy-only", 2, "choose one")
    passed("refusals")


def problems() -> dict[str, Any]:
    return {it["code"]: it for it in polyfs.json("status")["problems"]}


def third_node() -> Any:
    return polyfs.json("status")["nodes"][WITNESS]


def fill_small_disk(cluster: WitnessedCluster) -> Tree:
    """Returns the volume of another application."""
    bulk, other = cluster.create("bulk"), cluster.create("other")
    save(other, "before")
    assert "--witness" in str(problems()["small_disk"])
    until("df offers only the small disk", lambda: 240 * MIB < shutil.disk_usage(bulk.root).free <= 252 * MIB)
    save(bulk, "fits", DATA * 56)
    cluster.wait_until_ok()
    passed("status names the small disk while it is empty, and nine tenths of what df offers are fully replicated")

    save(bulk, "beyond", DATA * 12)
    cluster.wait(lambda it: it["health"] == "degraded" and "disk_full" in it["codes"])
    until("df offers the other volume nothing", lambda: shutil.disk_usage(other.root).free == 0)
    save(other, "beside")
    polyfs("node ok-to-stop n1", 1)
    passed("a write beyond that shows in status, in ok-to-stop and in every volume's df")

    cluster.restart(WITNESS, "--witness")
    assert not {"small_disk", "disk_full"} & problems().keys()
    kill(cluster.nodes[0])
    save(other, "after")
    assert [other.get(it) for it in ("before", "beside", "after")] == [DATA] * 3
    cluster.nodes[0] = cluster.start_node(0)
    cluster.wait_until_ok()
    passed("as a witness, the small machine lets a server stop")
    return other


def await_capacity(at_most: int) -> None:
    until("status shows the loss of space", lambda: third_node()["capacity_bytes"] <= at_most)


def fill_witness(cluster: WitnessedCluster, tree: Tree) -> None:
    def save_inline(name: str, count: int) -> None:
        for number in range(count):
            save(tree, f"{name}-{number}", random.randbytes(INLINE_BYTES))

    data = Path("c1/n2/data-0000")
    until("the witness has returned the space of its chunks", lambda: data.stat().st_blocks * 512 < 32 * MIB)
    save_inline("early", 400)
    until("inline files count as used", lambda: third_node()["used_bytes"] >= 400 * INLINE_BYTES)
    # Another program takes the place of a great many such files.
    with open("c1/n2/other-program", "wb", buffering=0) as file:
        while "node_nearly_full" not in problems():
            node = third_node()
            free = node["capacity_bytes"] - node["used_bytes"]
            taken = file.write(bytes(max(free - node["used_bytes"] // 12, 0) // 2))
            await_capacity(node["capacity_bytes"] - taken // 2)
        assert third_node()["capacity_bytes"] > third_node()["used_bytes"]
        passed("status warns before a witness is full")
        file.write(bytes(shutil.disk_usage("c1/n2").free))
    save_inline("late", 50)
    cluster.wait(lambda it: it["health"] == "degraded" and "disk_full" in it["codes"])
    save(tree, "large")
    with open(tree.root / "large", "r+b", buffering=0) as database:
        kill(cluster.nodes[0])
        database.write(DATA[:MIB])
        os.fsync(database.fileno())
    cluster.nodes[0] = cluster.start_node(0)
    os.unlink("c1/n2/other-program")
    cluster.wait_until_ok()
    passed("a full witness degrades the cluster, fails no write, and still votes for overwrites")


def check_space() -> None:
    sh("mkdir -p c1/n2; mount -t tmpfs -o size=900M none c1/n2")
    cluster = WitnessedCluster("--capacity 256MiB")
    fill_witness(cluster, fill_small_disk(cluster))


class TcpCluster(Cluster):
    """Each node runs as another user, so that nothing connects to it by a Unix socket."""

    def __init__(self, net: int, third: str) -> None:
        self.third = third
        super().__init__(net, 3)

    def start_node(self, number: int) -> Process:
        data, user = f"c{self.net}/n{number}", 60_000 + number
        sh(f"install -d -o {user} {data}")
        words = f"node --data {data} --listen 127.0.{self.net}.{number + 2} {self.third * (number == WITNESS)}"
        return spawn("setpriv", "--reuid", user, BINARY, *words.split())


def traffic_bytes(owner: str = "") -> int:
    """What the open sockets of an owner have sent and received, with the headers of IP and TCP."""
    sockets = [it for it in sh("ss -HOtinp").splitlines() if owner in it]
    counters = re.findall(r"\b(bytes_sent|bytes_received|segs_out|segs_in):(\d+)", " ".join(sockets))
    return sum(int(value) * (52 if name.startswith("segs") else 1) for name, value in counters)


def commit_millis(*trees: Tree) -> list[float]:
    """The median time of a synced overwrite of a page. The volumes take turns, so other load slows them alike."""
    times: dict[int, list[float]] = {}
    for tree in trees:
        save(tree, "pages")
        times[os.open(tree.root / "pages", os.O_WRONLY)] = []
    for number in range(1000):
        for file, own in times.items():
            began = time.monotonic()
            os.pwrite(file, DATA[:4096], number * 4096)
            os.fdatasync(file)
            own.append(time.monotonic() - began)
    return [1000 * statistics.median(it) for it in times.values()]


def check_costs() -> None:
    cluster = TcpCluster(1, "--witness")
    tree, witness = cluster.create("witnessed"), cluster.nodes[WITNESS]
    for number in range(int(SIZES[0]) // 100):
        save(tree, f"large-{number}", DATA[:4_000_000] * 25)
    cluster.wait(lambda it: it["health"] == "ok")
    disk = int(sh("du -sB1 c1/n2").split()[0]) / 1e6
    memory = int(sh(f"grep VmHWM /proc/{witness.pid}/status").split()[1]) * 1024 / 1e6
    # All sockets together count each byte twice.
    own, total = traffic_bytes(f"pid={witness.pid},"), traffic_bytes() / 2
    assert own > 0 and total > 2e6 * int(SIZES[0]), (own, total)
    share = 100 * own / total
    print(f"figure witness: {disk:.0f} MB of disk, {memory:.0f} MB of memory, {share:.2f}% of the traffic")
    beside, full = commit_millis(tree, TcpCluster(2, "").create("full"))
    print(f"figure commit: {beside:.2f} ms, and {full:.2f} ms with three storage nodes")
    assert disk < 200 and memory < 100 and share < 2, (disk, memory, share)
    passed("the witness's disk, memory and traffic")


if __name__ == "__main__":
    main(check_service, check_rescue, check_space, check_costs)

"""Tests two storage nodes and a witness: witness.py BINARY TOOLS CASE.

It runs as testkit/cluster.py describes.
"""

import errno
import os
import random
import shutil
from pathlib import Path
from typing import Any

from backups import MIB, assert_restores, backup, listing
from testkit.checks import fails, passed
from testkit.cluster import Cluster, main, mount_at, polyfs, run
from testkit.commands import Process, kill, sh, stop
from testkit.trees import Tree

DATA = random.randbytes(4 * MIB)
WITNESS = 2


class WitnessedCluster(Cluster):
    """The third machine is small, and joins last."""

    def __init__(self) -> None:
        self.roles = ["", "", "--capacity 300MiB --witness"]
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


def save(tree: Tree, name: str) -> None:
    with open(tree.root / name, "wb") as file:
        file.write(DATA)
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


def check_rescue() -> None:
    cluster = WitnessedCluster()
    tree = cluster.mount("default")
    save(tree, "large")
    tree.put("small", b"small")
    cluster.unmount("default")
    cluster.wait_until_ok()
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


if __name__ == "__main__":
    main(check_service, check_rescue)

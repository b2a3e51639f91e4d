"""Tests the policies of volumes: policies.py BINARY TOOLS CASE [VOLUMES].

It runs as testkit/cluster.py describes.
"""

import errno
import json
import random
import shutil
import signal
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from backups import EVERY_KIND, KEY, MIB, assert_equal, backup, listing, overwrite
from testkit.checks import fails, passed
from testkit.cluster import (
    SIZES,
    Cluster,
    main,
    polyfs,
    run,
    spawn,
    until,
)
from testkit.commands import Process, kill, sh, stop
from testkit.trees import Tree

DATA = random.randbytes(2 * MIB)


class TaggedCluster(Cluster):
    """Three nodes on SSDs, and one on a hard disk."""

    def start_node(self, number: int) -> Process:
        self.flags = "--tag ssd" if number < 3 else "--tag HDD --tag c1/n3=bulk"
        return super().start_node(number)


def status() -> Any:
    return polyfs.json("status")


def volume(words: str) -> Any:
    return json.loads(run(f"volume {words} --json"))["volume"]


def tagged(tag: str) -> list[int]:
    return [it["id"] for it in status()["nodes"] if tag in (it["tags"] or [])]


def await_nodes(name: str, nodes: list[int]) -> None:
    def is_placed() -> bool:
        found = volume(f"show {name}").get("placement")
        return bool(found and found["nodes"] == sorted(nodes) and not found["behind"])

    until(f"{name} on {nodes}", is_placed, pause=0.5)


def check_creation(cluster: Cluster, ssds: list[int]) -> Tree:
    db = cluster.create("db", "--exclusive --disks ssd --local --size 8Mi")
    db.put("file", DATA)
    await_nodes("db", ssds)
    run("volume create db --disks SSD")
    run("volume create db --replicas 1", 1, "already exists")
    run("volume create bad --disks nvme", 1, "tag nvme")
    run("volume create bad --disks sdd", 1, "tags in use: bulk, hdd, ssd")
    run("volume create bad --replicas 5", 1, "5 nodes")
    run("volume set db --disks hdd", 1, "tag hdd")
    run("volume show bad", 1)
    run("node --data x --listen 127.0.0.1 --tag y=ssd", 2, "no data directory")
    assert volume("create implied --exclusive")["policy"]["local"]
    assert not volume("set implied --local=false")["policy"]["local"]
    assert "disks ssd, local" in run("volume list")
    assert shutil.disk_usage(db.root).total == 8 * MIB
    fails(errno.EDQUOT, db.put, "large", DATA * 5)
    (db.root / "large").unlink()
    passed("creation, refusals, df and quota")
    return db


def check_copy(cluster: Cluster, nodes: list[int]) -> None:
    old = cluster.create("shared", "--size 1G --snapshot-limit 1G")
    sh(f"cd {old.root}\n" + EVERY_KIND.replace("1..300", "1..3"))
    expected = listing(old.root)
    run("snapshot create shared@first")
    run("volume set shared --replicas all", 1, "polyfs volume copy shared")
    run("volume copy shared --replicas all", 1, "is mounted")
    cluster.unmount("shared")
    before = volume("show shared")
    for words in "shared --replicas all", "shared@first beside":
        new = volume(f"copy {words}")
        for key in "size", "snapshot_limit", "metadata", "exclusive", "root":
            assert new[key] == before[key], (key, new)
        assert new["policy"]["replicas"] == "all", new
        assert_equal(expected, cluster.mount(new["name"]).root)
        cluster.unmount(new["name"])
    assert "importing" not in run("volume list")
    run(f"volume remove shared.before-copy-{before['id']} --now")
    await_nodes("shared", nodes)
    passed("copies keep every kind of file and the options")


def check_backup(cluster: Cluster, db: Tree) -> None:
    backup("create db target")
    overwrite(db.root / "file", MIB, 100)
    assert 0 < backup("create db target")["read_bytes"] < MIB // 8
    backup("restore target --to-volume restored --local=false")
    wanted = {"replicas": "default", "disks": "ssd", "local": False}
    assert volume("show restored")["policy"] == wanted
    assert cluster.mount("restored").get("file") == db.get("file")
    cluster.unmount("restored")
    passed("incremental backup and restore")


def await_move(name: str, holders: list[int], leader: int) -> None:
    """The nodes alone do not show the end of a move away from borrowed data."""

    def has_ended() -> bool:
        placement = volume(f"show {name}")["placement"]
        now = status()
        is_led = leader in placement["leaders"]
        return is_led and not now["moves"] and "wrong_disks" not in now["codes"]

    await_nodes(name, holders)
    until("the end of the move", has_ended, pause=0.5)


def check_move(cluster: Cluster, db: Tree, hdd: int) -> None:
    run("volume clone db scratch --replicas 1 --local=false")
    scratch = cluster.mount("scratch")
    scratch.put("own", DATA)
    scratch.put("small", b"kept with the metadata")
    run("volume set scratch --disks bulk")
    # The data that it borrows stays on the disks of db.
    holders = [*tagged("ssd"), hdd]
    await_move("scratch", holders, hdd)
    assert volume("show scratch")["placement"]["health"] == "degraded"
    assert "borrowed_data" in status()["codes"]
    assert scratch.get("file") == db.get("file")
    cluster.unmount("scratch")
    assert "scratch" in run(f"node ok-to-stop {hdd} --json", 1)
    run("volume set scratch --disks any")
    assert spawn(f"node drain {hdd} --wait").wait(300) == 0
    assert hdd not in volume("show scratch")["placement"]["nodes"]
    assert cluster.mount("scratch").get("own") == DATA
    cluster.unmount("scratch")
    run(f"node undrain {hdd}")
    run("volume set scratch --disks bulk")
    await_move("scratch", holders, hdd)
    assert "all is well" in run("fsck")
    passed("a clone moves between disks; ok-to-stop, drain and fsck")


def check_schedule_order() -> None:
    run("volume create younger")
    words = f"backup schedule scheduled --keep hourly:1 --once {KEY} --json"
    lines = run(f"{words} --volume scratch,younger", 1).splitlines()
    first, second = map(json.loads, lines[:2])
    assert first["backup"]["volume"] == "younger", lines
    assert (second["volume"], second["code"]) == ("scratch", "unavailable"), lines
    assert "backup-" not in run("snapshot list scratch")
    passed("a schedule backs up the available volumes first")


def check_rescue(borrowed: bytes) -> None:
    assert "--volume scratch --stale" in run("doctor", 1)
    tree = Tree("rescue")
    mount = spawn(f"mount {tree.root} --volume scratch --stale")
    until("a stale mount", tree.root.is_mount, pause=0.05)
    assert tree.get("small") == b"kept with the metadata"
    assert tree.get("file") == borrowed
    sh(f"if cat {tree.root}/own >/dev/null; then false; fi")
    stop(mount)
    passed("the advised mount reads the surviving files")


def check_loss(cluster: Cluster, db: Tree, hdd: int) -> None:
    expected = db.get("file")
    cluster.nodes[3].kill()
    with ThreadPoolExecutor() as pool:
        fsck = pool.submit(run, "fsck --json", 1)
        until(
            "status names it",
            lambda: any(
                "only replica" in it and "scratch" in it for it in status()["why"]
            ),
            pause=0.5,
        )
        readers = [
            pool.submit(run, words, 1, "data of volume scratch is unavailable")
            for words in (
                "volume export scratch lost.tar",
                "volume copy scratch rescued --disks any",
            )
        ]
        cluster.unmount("db")
        assert cluster.mount("db").get("file") == expected
        backup("create db target")
        run("volume remove beside --now")
        until("a purge", lambda: "beside" not in run("volume list --all"), pause=0.5)
        for reader in readers:
            reader.result()
        report = json.loads(fsck.result())
    assert report["unchecked_volumes"] == ["scratch"], report
    assert report["unchecked_paths"] == ["scratch:/own"], report
    assert report["chunks_verified"] and not report["findings"], report
    assert json.loads(run("scrub --json", 1))["unchecked_volumes"] == ["scratch"]
    check_schedule_order()
    check_rescue(expected)
    run("volume set scratch --disks any", 1, "has no effect")
    assert "scratch is unavailable" in run("volume set scratch --size 1G")
    assert "unavailable" in run("volume list")
    run("volume remove scratch --now")
    cluster.wait(lambda it: it["regions"]["unavailable"] == 0)
    run(f"node remove {hdd}")
    cluster.wait(lambda it: it["health"] == "ok")
    assert "all is well" in run("fsck")
    passed("removing a lost volume restores health")


def check_commands() -> None:
    cluster = TaggedCluster(1, 4)
    until("tags", lambda: len(tagged("ssd")) == 3 and tagged("bulk"))
    ssds, [hdd] = tagged("ssd"), tagged("hdd")
    db = check_creation(cluster, ssds)
    check_copy(cluster, [*ssds, hdd])
    check_backup(cluster, db)
    check_move(cluster, db, hdd)
    check_loss(cluster, db, hdd)


def paused_copy() -> Process:
    def is_filling() -> bool:
        volumes = json.loads(run("volume list --json"))
        is_staged = any("importing" in it["name"] and it["mounts"] for it in volumes)
        return is_staged and "volume-copy-" in run("snapshot list default")

    copy = spawn("volume copy default --replicas all")
    until("a running copy", is_filling, pause=0)
    copy.send_signal(signal.SIGSTOP)
    return copy


def check_interrupted_copies(cluster: Cluster) -> None:
    cluster.mount("default").put("large", DATA * 50)
    cluster.unmount("default")
    copy = paused_copy()
    tree = cluster.mount("default")
    tree.put("late", DATA)
    expected = listing(tree.root)
    cluster.unmount("default")
    copy.send_signal(signal.SIGCONT)
    assert copy.wait() == 1 and "was not replaced" in Path("log").read_text()
    # The next copy would otherwise resume, and could end before it is killed.
    for it in json.loads(run("volume list --json")):
        if "importing" in it["name"]:
            run(f"volume remove {it['name']} --now")
    paused_copy().kill()
    assert volume("show default")["policy"] is None
    run("volume copy default --replicas all")
    run("volume remove default.before-copy-1 --now")
    assert "importing" not in run("volume list")
    assert_equal(expected, cluster.mount("default").root)
    (tree.root / "large").unlink()
    passed("a writer or a crash during a copy loses nothing")


def check_obstacles() -> None:
    cluster = Cluster(1, flags="--tag none --http 127.0.1.2")
    check_interrupted_copies(cluster)
    Path("node.toml").write_text('data = ["a", "b"]\ntag = ["none", "new", "b=ssd"]')
    cluster.others.append(spawn("node --config node.toml --listen 127.0.1.9"))
    until("tags", lambda: len(tagged("new")) == 2 and len(tagged("ssd")) == 1)
    cluster.create("fast", "--replicas 1 --disks ssd").put("file", DATA)
    with urllib.request.urlopen("http://127.0.1.2:7780/metrics") as response:
        text = response.read().decode()
    assert 'volume="fast",replicas="1",disks="ssd",local="false"} 1' in text
    assert f'node_tag{{node="n{tagged("ssd")[0]}",tag="ssd"}} 1' in text
    passed("tags of several disks, and metrics")
    backup("create fast target")
    backup("create default target")
    cluster.destroy()
    cluster = Cluster(2, flags="--tag none")
    run(f"backup restore target --to-volume fast --disks ssd {KEY}", 1, "tag ssd")
    run(f"backup restore target --all {KEY}", 0, "volume copy default --replicas all")
    wanted = {"replicas": 1, "disks": None, "local": False}
    assert volume("show fast")["policy"] == wanted
    assert cluster.mount("fast").get("file") == DATA
    passed("a restore keeps as much of a policy as the cluster can meet")


def check_copy_only() -> None:
    cluster = Cluster(1, 3, "--tag hdd")

    def start_laptop(flags: str) -> Process:
        cluster.flags = f"--tag ssd {flags}"
        return cluster.start_node(3)

    def await_laptop(**wanted: object) -> None:
        def holds(found: Any) -> bool:
            rows = [it for it in found["nodes"] if it["id"] == 4]
            is_ok = found["health"] == "ok" and not found["why"]
            return is_ok and bool(rows) and wanted.items() <= rows[0].items()

        cluster.wait(holds)

    laptop = start_laptop("--copy-only")
    await_laptop(state="alive", copy_only=True, replicas=0)
    assert "n4 (copy-only)" in run("status")
    run("volume create fast --disks ssd --replicas 1", 1, "tag ssd")
    run("volume create scratch --replicas 1", 0, "warning: with one replica")
    run("volume remove scratch --now")
    shared = cluster.create("shared", "--replicas all")
    shared.put("file", DATA)
    await_nodes("shared", [1, 2, 3, 4])
    # The master group, two metadata regions and the pool.
    await_laptop(replicas=4, leaders=0)
    run("node ok-to-stop n4")
    kill(laptop)
    await_laptop(state="silent")
    assert volume("show shared")["placement"]["behind"] == [4]
    run("node ok-to-stop n2")
    shared.put("later", DATA)
    passed("a copy-only node gets only copies, and may be away")

    laptop = start_laptop("")
    await_laptop(state="alive", copy_only=False)
    laptop.terminate()
    laptop.wait()
    cluster.nodes.append(start_laptop("--copy-only"))
    await_laptop(state="alive", copy_only=True, replicas=4, leaders=0)
    assert sorted(status()["mrg"]["members"]) == [1, 2, 3]
    assert shared.get("later") == DATA
    passed("the flag applies to one start")


def check_churn(count: int) -> None:
    cluster = Cluster(1, 3)
    Tree("source").put("file", DATA[:100_000])
    before = status()["regions"]["data"]

    def cycle(number: int) -> int:
        words = f"create v{number}" if number % 20 else f"import v{number} source"
        assert volume(f"{words} --exclusive")["policy"]["local"]
        run(f"volume remove v{number} --now")
        if number % 100 == 50:
            run("fsck")
        return 0 if number % 20 else int(status()["regions"]["data"])

    with ThreadPoolExecutor(8) as pool:
        peak = max(pool.map(cycle, range(count)))
    cluster.wait(lambda it: it["regions"]["data"] == before and it["health"] == "ok")
    until("the purges", lambda: "purging" not in run("volume list --all"))
    assert "all is well" in run("fsck")
    print(f"figure {before} data regions before and after, {peak} in between")
    passed(f"{count} local volumes")


if __name__ == "__main__":
    main(check_commands, check_obstacles, check_copy_only, churn=lambda: check_churn(int(SIZES[0])))

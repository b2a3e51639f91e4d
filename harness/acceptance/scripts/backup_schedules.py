"""Tests backup schedules and `restore --all`: backup_schedules.py BINARY TOOLS CASE.

It runs like backups.py.
"""

import json
import os
import random
import shutil
import socket
import time
import urllib.request
from pathlib import Path
from typing import Any

from backups import (
    KEY,
    MIB,
    assert_equal,
    backup,
    kill_when,
    last_backups,
    listing,
    overwrite,
    refused,
    snapshots,
    volumes,
)
from testkit.checks import passed
from testkit.cluster import BINARY, Cluster, main, polyfs, run, spawn, until
from testkit.commands import kill, sh, stop

VOLUMES = {
    "db": "--exclusive --uid 999 --gid 998 --mode 700",
    "logs": "--metadata deferred --snapshot-dir=off",
    "uploads": "--size 1G --files 5000 --snapshot-dir root",
    "web": "--schedule daily:7,weekly:4 --snapshot-limit 50M",
}
OPTIONS = "state size files metadata exclusive root snapshot_limit snapshot_dir_access"


def options() -> tuple[dict[str, Any], list[Any]]:
    shown = {
        name: {key: volume[key] for key in OPTIONS.split()}
        for name, volume in volumes().items()
    }
    rules = json.loads(run("snapshot schedule --json"))
    assert len(rules) == 3, rules
    return shown, sorted((r["volume"], r["every_seconds"], r["keep"]) for r in rules)


def restore_all(code: int = 0) -> dict[str, str]:
    """Returns each volume's state, or the code of its failure."""
    result = json.loads(run(f"backup restore target --all --json {KEY}", code))
    assert result["done"] == (code == 0), result
    return {it["volume"]: it.get("code", it["state"]) for it in result["volumes"]}


def check_disaster() -> None:
    lost = Cluster(1)
    run("volume set default --schedule daily:2 --snapshot-limit 10M")
    trees = {name: lost.create(name, flags) for name, flags in VOLUMES.items()}
    trees["default"] = lost.mount("default")
    for name, tree in trees.items():
        tree.put(f"{name}/file", random.randbytes(100_000))
    expected, before = {name: listing(it.root) for name, it in trees.items()}, options()
    run(f"backup schedule target --keep daily:7 --once {KEY}")
    lost.destroy()
    cluster = Cluster(2)
    assert restore_all() == dict.fromkeys(trees, "restored")
    assert options() == before, (options(), before)
    for name in trees:
        assert_equal(expected[name], cluster.mount(name).root)
    passed("one command restores five volumes, with their options and schedules")


def check_obstacles() -> None:
    lost, expected = Cluster(1), {}
    for name in ["a", "default", "taken", "z"]:
        tree = lost.mount(name) if name == "default" else lost.create(name)
        tree.put("file", random.randbytes(2 * MIB if name == "default" else 100))
        expected[name] = listing(tree.root)
    run(f"backup schedule target --keep daily:7 --once {KEY}")
    lost.destroy()
    cluster = Cluster(2)
    default, taken = cluster.mount("default"), cluster.create("taken")
    taken.put("new", b"new")
    words = "restore target --all --bandwidth-limit 100kB/s"
    kill_when(words, lambda: os.listdir(default.root))
    states = {"a": "present", "default": "restored", "taken": "exists", "z": "restored"}
    assert restore_all(1) == states
    assert taken.files() == {"new": b"new"}
    assert_equal(expected["default"], default.root)
    cluster.unmount("taken")
    run("volume remove taken")
    assert restore_all() == dict.fromkeys(states, "present") | {"taken": "restored"}
    passed("a killed restore continues, and an existing volume stops no other")
    cluster.destroy()

    abandoned = Cluster(4)
    backup("create default target --take-over")
    abandoned.destroy()
    cluster = Cluster(3)
    backup("create default target --take-over")
    default = cluster.mount("default")
    default.put("new", b"new")
    assert restore_all(1) == dict.fromkeys(states, "restored") | {"default": "exists"}
    assert default.files() == {"new": b"new"}
    default.delete("new")
    assert restore_all()["default"] == "restored"
    assert_equal(expected["default"], default.root)
    passed("`default` is filled only while empty, and not from a later empty backup")


def follow(advice: str, then: str = "") -> None:
    """Runs its last quoted command, which must name the cluster."""
    command = advice.split("`")[-2]
    sh(f'unset POLYFS_WAYPOINT; polyfs() {{ "{BINARY}" "$@"; }}; {command} {then}')


def check_mistyped_target() -> None:
    refused("schedule /dev/null/typo --keep daily:7 --once", "not everything was done")
    problems = json.loads(run("status --json"))["problems"]
    (problem,) = (it for it in problems if it["code"] == "backup_behind")
    assert "shop_db" in problem["message"] and "shop_wal" in problem["message"], problem
    follow(problem["fix"])
    assert not last_backups()
    passed("a mistyped target is one problem, whose advice forgets it")


def check_failing_volume(cluster: Cluster) -> None:
    node = spawn(f"node --data lone --listen 127.0.{cluster.net}.9 --tag lone")
    cluster.wait(lambda it: len(it["nodes"]) == 2)
    create = "volume create mail_wal --replicas 1 --disks lone"
    until("the node has its tag", lambda: polyfs(create, None).returncode == 0)
    db = cluster.create("mail_db")
    db.put("file", b"complete")
    schedule = "schedule mail --keep 1s:1 --once --volume mail_db,mail_wal"
    run(f"backup {schedule} {KEY}")
    kill(node)
    db.put("file", b"ahead of its log")
    cluster.unmount("mail_db")
    until("the outage", lambda: "unavailable" in run("volume show mail_wal"), pause=1)
    refused(schedule, "not everything was done")
    listed = sorted(it["volume"] for it in backup("list mail"))
    assert listed == ["mail_db", "mail_db", "mail_wal"], listed
    passed("while a volume fails, no prune removes its application's last whole instant")


def check_stack() -> None:
    cluster = Cluster(1)
    names = ["blog_db", "shop_db", "shop_wal"]
    trees = {name: cluster.create(name) for name in names}

    def put(content: bytes) -> None:
        for tree in trees.values():
            tree.put("file", content)

    def contents() -> list[bytes]:
        found = [cluster.mount(name).get("file") for name in names]
        for name in names:
            cluster.unmount(name)
        return found

    put(b"first")
    row = run("volume show shop_db").split()
    assert socket.gethostname() in row and "now" in row, row
    run("snapshot create shop_db,shop_wal@first")
    first = backup("create shop_db,shop_wal target")["results"][0]["backup"]["id"]
    put(b"second")
    run(f"backup schedule target --keep 1s:9 --once {KEY}")
    put(b"third")
    backup("create shop_db target")
    refused("restore target --stack shop", "volume shop_db is in use")
    refused("restore target --stack sho", "no backup of a stack sho")
    for name in names:
        cluster.unmount(name)
    assert " s ago" in run("volume show shop_db") and volumes()["shop_db"]["last_unmounted"]
    assert "last_unmounted" not in volumes()["default"]
    passed("the list has each volume's hosts and last use, which a backup is not")
    run("snapshot restore shop_db,shop_wal@first")
    assert contents() == [b"third", b"first", b"first"]
    passed("one command snapshots two volumes, and one restores them")

    run("volume remove shop_wal --now")
    run("volume copy shop_db --replicas 1")
    run("volume set shop_db --schedule daily:3")
    policy = volumes()["shop_db"]["policy"]
    restored = polyfs(f"backup restore target --stack shop --json {KEY}")
    db, wal = json.loads(restored.stdout)["volumes"]
    assert contents() == [b"third", b"second", b"second"]
    assert db["previous"] and not wal["previous"]
    assert policy and volumes()["shop_db"]["policy"] == policy
    passed("a restore in place keeps the policy that the volume has got since")
    follow(restored.stderr)
    follow(restored.stderr, then="|| true")
    assert contents() == [b"third", b"first", b"second"]
    rules = json.loads(run("snapshot schedule --json"))
    assert [(it["volume"], it["keep"]) for it in rules] == [("shop_db", 3)], rules
    backup(f"restore target --stack shop --backup {first}")
    assert contents() == [b"third", b"first", b"first"]
    passed("a stack returns to one instant in place, which can be undone")
    run("backup forget target")
    assert not last_backups()
    passed("one command forgets a target")
    check_mistyped_target()
    check_failing_volume(cluster)


def status() -> Any:
    return next(it for it in last_backups() if it["volume"] == "default")


def await_error(text: str) -> None:
    until(f"the error {text!r}", lambda: text in (status()["error"] or ""))
    assert status()["state"] == "failing"


def await_backup() -> None:
    last = status()["id"]
    until("a new backup", lambda: status()["id"] != last)


def await_health() -> None:
    await_backup()
    until("the end of the failure", lambda: status()["state"] == "scheduled")


def check_maintenance(pinned: str, pack: Path) -> None:
    manifests = {it: it.read_bytes() for it in Path("target").glob(f"*/*-{pinned}")}
    for path in manifests:
        overwrite(path, 100, 8)
    await_error("prune failed")
    await_backup()
    with urllib.request.urlopen("http://127.0.1.2:7780/metrics") as response:
        lines = response.read().decode().splitlines()
    (failing,) = (it for it in lines if it.startswith("polyfs_backup_failing{"))
    assert float(failing.split()[-1]) == 1 and "prune failed" in run("status"), failing
    for path, content in manifests.items():
        path.write_bytes(content)
    await_health()
    passed("a failing prune shows in status and metrics while backups succeed")
    overwrite(pack, pack.stat().st_size // 2, 8)
    await_error("verification failed")
    refused(f"prune target --backup {pinned}", "is pinned")
    backup(f"unpin target {pinned}")
    await_health()
    left = backup("list target")
    assert pinned not in [it["id"] for it in left], left
    assert [it["volume"] for it in left].count("old") == 1, left
    passed("a schedule finds and heals damage, and keeps a deleted volume's backup")


def check_swaps() -> None:
    os.rename("target", "first")
    await_error("now has none")
    os.rename("foreign", "target")
    await_error("wrong passphrase")
    os.rename("target", "foreign")
    os.rename("second", "target")
    await_health()
    passed("a schedule outlasts a missing and a foreign disk, and uses a swapped one")


def check_schedule() -> None:
    cluster = Cluster(1, flags="--http 127.0.1.2")
    tree, content = cluster.mount("default"), random.randbytes(MIB)
    Path("other").write_text("another passphrase\n")
    for disk, key in [("foreign", "--passphrase-file other"), ("second", KEY)]:
        run(f"backup create default target {key}")
        os.rename("target", disk)
    for name in ["d/file", "d/file.tmp", "cache/file"]:
        tree.put(name, content)
    started = time.monotonic()
    pinned = backup("create default target --bandwidth-limit 200kB/s")["backup"]["id"]
    assert time.monotonic() - started > 5 and len(snapshots("default")) == 1
    passed("a backup keeps to its rate, and a replaced repository leaves no snapshot")
    pack = max(Path("target/packs").glob("*/*"), key=lambda it: it.stat().st_size)
    backup(f"pin target {pinned}")
    assert backup("list target")[0]["pinned"]
    words = "schedule target --keep 2s:1 --volume default,old"
    refused(words, "no volume old")
    refused(f"{words} --exclude [", "invalid --exclude", 2)
    run("volume create old")
    run(f"backup {words} --once {KEY}")
    run("volume remove old --now")
    refused(f"{words} --once", "volume old: there is no volume")
    schedule = spawn(f"backup {words} --exclude *.tmp --exclude /cache {KEY}")
    await_health()
    passed("a removed volume stops no other")
    check_maintenance(pinned, pack)
    check_swaps()
    stop(schedule)
    for disk in ["first", "target"]:
        run(f"backup restore {disk} --volume default --to-dir out {KEY}", 0, "*.tmp")
        assert sorted(map(str, Path("out").rglob("*"))) == ["out/d", "out/d/file"]
        assert Path("out/d/file").read_bytes() == content
        shutil.rmtree("out")
    passed("both disks restore, without the excluded paths")
    before = snapshots("default")
    words = "create default slow --bandwidth-limit 10kB/s"
    kill_when(words, lambda: snapshots("default") != before)
    for target in ["slow", "target"]:
        forget(target)
    assert not snapshots("default") and not last_backups()
    passed("forget removes the snapshots of every disk, and of a killed first backup")


def forget(target: str) -> None:
    """Waits for the session of a killed backup to expire."""
    until("forget", lambda: spawn(f"backup forget default {target}").wait() == 0, pause=1)


if __name__ == "__main__":
    main(check_disaster, check_obstacles, check_stack, check_schedule)

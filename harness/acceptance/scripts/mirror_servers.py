"""Tests mirrors on a second server of each protocol.

Usage: mirror_servers.py BINARY TOOLS CASE. It runs as testkit/cluster.py describes.
"""

import json
import random
from pathlib import Path

from mirror_targets import CephBucket, pure_ftpd, rclone
from mirrors import command, create, mount, once, same
from testkit.checks import passed
from testkit.cluster import CASE, TOOLS, Cluster, main, run
from testkit.commands import sh
from testkit.trees import CONTROL, Tree

LISTING_LIMIT = 30


def one_way(volume: Tree, target: Tree) -> None:
    """The large file exceeds both an S3 part and a resumable segment."""
    for name in ["kept", "edited", "deleted", ".dot", "d/e/f", "d/a b+c&é%41"]:
        volume.put(name, name.encode())
    volume.put("large", random.randbytes(17 << 20))
    once(volume, target)
    same(volume.files(), target.files())
    volume.put("edited", b"a second version")
    volume.delete("deleted")
    sh(f"mv {volume.root}/d {volume.root}/moved")
    assert not once(volume, target)["skipped"]
    same(volume.files(), target.files())
    assert not any(once(volume, target)["target"].values())
    passed("new, large, edited, moved and deleted files follow")
    run(f"mirror restored {target.url} --restore")
    same(volume.files(), mount("restored").files())
    passed("a restore has all files")


def two_way(volume: Tree, target: Tree) -> None:
    volume.put("edited", b"in the volume")
    volume.put("large", b"no longer")
    expected = volume.files() | {"new/file": b"new"}
    target.put("edited", b"in the target, too")
    target.put("new/file", b"new")
    target.delete("kept")
    del expected["kept"]
    (conflict,) = once(volume, target, "--two-way")["conflicts"]
    for side in volume, target:
        same(expected | {conflict: b"in the target, too"}, side.files())
    passed("changes on both sides merge")


def check_pure_ftpd(volume: Tree) -> None:
    target = pure_ftpd(Path(TOOLS), LISTING_LIMIT)
    one_way(volume, target)
    for number in range(LISTING_LIMIT + 10):
        volume.put(f"many/{number}/file", b"x")
    once(volume, target)
    same(volume.files(), target.files())
    run(f"mirror partial {target.url} --restore", 1, "many: cannot list")
    volume.put("later", b"later")
    run(f"{command(volume, target)} --once", 1, "LimitRecursion")
    same(volume.files(), target.files())
    passed("a truncated listing fails its directory, and nothing else")


def check_rclone(volume: Tree) -> None:
    target = rclone(Path(TOOLS))
    one_way(volume, target)
    two_way(volume, target)


def check_ceph(volume: Tree) -> None:
    target = CephBucket(Path(TOOLS))
    one_way(volume, target)
    assert f"{CONTROL}/probe" not in target.names(), "If-Match must work here"
    two_way(volume, target)
    for url in [
        f"{target.url}?endpoint=http://localhost:8333&addressing=virtual",
        f"{target.url}?endpoint=http://bucket.localhost:8333",
    ]:
        report = json.loads(run(f"mirror hosted {url} --restore --dry-run --json"))
        assert report["volume"]["copied"] == len(volume.files()), report
    passed("the bucket is found under its own host name")

    foreign = ["moved//b", "./x", "/x", "bell\a", "both"]
    for name in [*foreign, "both/below", "ordinary"]:
        target.put(name, b"theirs")
    volume.put("moved/ours", b"ours")
    skipped = once(volume, target, "--two-way")["skipped"]
    reported = " ".join(f"{it['path']} {it['reason']}" for it in skipped)
    for name in foreign:
        assert name.strip("\a") in reported, (name, skipped)
        assert target.get(name) == b"theirs"
    assert volume.get("ordinary") == b"theirs" and target.get("moved/ours") == b"ours"
    passed("foreign keys are reported and kept")

    target.use_object_lock()
    volume.put("large", random.randbytes(9 << 20))
    once(volume, target)
    volume.put("edited", b"a last version")
    volume.delete(".dot")
    once(volume, target)
    same(volume.files(), target.files())
    passed("files are replaced and deleted under Object Lock")


def check_server() -> None:
    cases = {"pure-ftpd": check_pure_ftpd, "rclone": check_rclone, "ceph": check_ceph}
    Cluster(0)
    cases[CASE](create("source"))


if __name__ == "__main__":
    main(**{CASE: check_server})

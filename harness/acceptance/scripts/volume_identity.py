"""Tests volumes in use, and reused names: volume_identity.py BINARY TOOLS CASE.

It runs as testkit/cluster.py describes.
"""

import json
import os
import signal
import time
from pathlib import Path

from backups import KEY
from testkit import processes
from testkit.checks import passed
from testkit.cluster import BINARY, Cluster, main, mount_at, polyfs, run, until
from testkit.commands import sh, spawn, stop
from testkit.trees import Tree
from volume_copies import await_line, finish, start

EXPIRY_SECONDS = 12


def create(name: str, file: str) -> None:
    Tree(f"source-{file}").put(file, b"content")
    run(f"volume import {name} source-{file}")


def files(name: str) -> list[str]:
    sh("rm -rf exported")
    run(f"volume export {name} exported")
    return sorted(it for it in os.listdir("exported") if not it.startswith("."))


def absent_writer(cluster: Cluster) -> None:
    tree = cluster.create("db", "--for database")
    tree.put("file", b"old")
    run("snapshot create db@before")
    run("volume release db", 1, "are alive")
    worker = processes.worker(cluster.mounts["db"].pid)
    copy = start("db --live")
    await_line(copy, "the copy is ready")
    os.kill(worker, signal.SIGSTOP)
    time.sleep(EXPIRY_SECONDS)
    for displace in "volume show db", "snapshot create db@during":
        run(displace)
        for words in (
            "volume remove db",
            "volume rename db x",
            "snapshot restore db@before",
        ):
            run(words, 1, "`polyfs volume release db`")
    assert copy.poll() is None
    os.kill(worker, signal.SIGCONT)
    tree.put("file", b"new")
    sh(f"sync {tree.root}/file")
    passed("no command takes a frozen writer for an unmounted one")
    os.kill(worker, signal.SIGSTOP)
    released = json.loads(run("volume release db --json"))["released"]
    assert len(released) == 1 and released[0].startswith("127."), released
    finish(copy)
    os.kill(worker, signal.SIGCONT)
    run("volume export db copied")
    assert Tree("copied").get("file") == b"new"
    passed("a release lets the live copy finish")


def reused_name() -> None:
    def synchronise(name: str, code: int = 0, says: str = "") -> None:
        run(f"mirror {name} laptop --two-way --once", code, says)
        run(f"briefcase sync stick --volume {name} {KEY}", code, says)

    def back_up() -> list[str]:
        # A new period begins.
        time.sleep(1)
        words = f"backup schedule target --volume site --keep 1s:9 --once --json {KEY}"
        lines = map(json.loads, run(words).splitlines())
        return sorted(it["backup"]["volume"] for it in lines if "backup" in it)

    create("site", "first")
    run(f"briefcase init stick {KEY}")
    synchronise("site")
    assert back_up() == ["site"]
    run("volume rename site old")
    assert back_up() == ["old"]
    create("site", "second")
    assert back_up() == ["old", "site"]
    synchronise("site", 1, "an earlier volume site")
    # The claim of release 0.4.0 has only a name.
    sh("rm laptop/.polyfs-mirror/*.volume-id")
    run("mirror site laptop --two-way --once", 1, "an earlier volume site")
    synchronise("old")
    assert (files("old"), files("site")) == (["first"], ["second"])
    passed("mirrors, briefcases and schedules stay with a renamed volume")

    run("volume remove old")
    create("old", "third")
    synchronise("old", 1, "an earlier volume old")
    [mirror] = json.loads(run("status --json"))["mirrors"]
    assert mirror["volume"].startswith("old+removed-"), mirror
    run("mirror old laptop --forget")
    run("volume remove old")
    run("mirror old laptop --restore")
    run("mirror old laptop --once")
    run("volume remove old")
    run("volume create old")
    run(f"briefcase sync stick --volume old {KEY}")
    assert files("old") == ["first"]
    passed(
        "a removed volume's successor takes over only if it is restored from the target"
    )


def rename_under_a_schedule() -> None:
    def has_backup(name: str) -> bool:
        return f'"{name}"' in run(f"backup list target --json {KEY}")

    create("shop", "fourth")
    words = f"backup schedule target --volume shop --keep daily:7 {KEY}"
    schedule = spawn(BINARY, *words.split())
    until("a backup of shop", lambda: has_backup("shop"), limit=60)
    run("volume rename shop store")
    until("a backup under the new name", lambda: has_backup("store"), limit=90)
    stop(schedule)
    passed("a running schedule backs a renamed volume up under its new name")


def unmatched_exclude() -> None:
    words = (
        f"backup create site target --exclude second --exclude /mnt/second --json {KEY}"
    )
    done = polyfs(words, 0, '"/mnt/second" matches nothing')
    assert json.loads(done.stdout)["unmatched_excludes"] == ["/mnt/second"]
    passed("a pattern without a match is reported")


def renamed_token() -> None:
    run("volume create app")
    Path("token").touch(0o600)
    Path("token").write_text(run("token create app"))
    run("volume rename app renamed")
    create("app", "other")
    secret = os.environ.pop("POLYFS_SECRET_FILE")
    for number, flags in enumerate(["", "--volume renamed"]):
        mount = mount_at("mnt/token", f"--token-file token {flags}")
        Tree("mnt/token").put(str(number), b"")
        stop(mount)
    run("mount mnt/token --token-file token --volume site", 1, "is for volume renamed")
    os.environ["POLYFS_SECRET_FILE"] = secret
    assert (files("renamed"), files("app")) == (["0", "1"], ["other"])
    passed("a token stays with a renamed volume")


def check_commands() -> None:
    os.environ.pop("POLYFS_NO_SECRET", None)
    Path("secret").touch(0o600)
    Path("secret").write_text(run("secret new"))
    os.environ["POLYFS_SECRET_FILE"] = os.path.abspath("secret")
    cluster = Cluster(1)
    reused_name()
    unmatched_exclude()
    rename_under_a_schedule()
    renamed_token()
    absent_writer(cluster)


if __name__ == "__main__":
    main(check_commands)

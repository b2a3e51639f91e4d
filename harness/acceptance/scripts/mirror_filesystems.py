"""Tests `polyfs mirror` on what only real filesystems show: mount points, ACLs, holes,
quotas and case. It runs as testkit/cluster.py describes."""

import os
import random
import subprocess
import threading
import time
from pathlib import Path

from mirror_targets import sftp
from mirrors import command, create, mount, once, same
from testkit.checks import passed
from testkit.cluster import TOOLS, Cluster, main, run, spawn, until
from testkit.commands import sh, stop
from testkit.trees import CONTROL, Tree

MIB = 1 << 20


def acl(path: Path) -> str:
    return subprocess.check_output(["getfacl", "-cnp", path], text=True)


def below(server: Tree, name: str, tmpfs: str = "") -> Tree:
    """A new target in a directory or on an SFTP server."""
    target, owner = Tree(f"{server.root}/{name}"), server.root.stat()
    target.url = f"{server.url}/{name}"
    if tmpfs:
        sh(f"mount -t tmpfs -o size={tmpfs},mode=755 tmpfs {target.root}")
    os.chown(target.root, owner.st_uid, owner.st_gid)
    return target


def backup(volume: Tree, target: Tree) -> None:
    volume.put("report", b"draft")
    once(volume, target, "--two-way")
    sh(f"rm -rf backup; cp -a {target.root} backup")
    volume.put("report", b"final")
    once(volume, target, "--two-way")
    sh(f"cp -a backup/. {target.root}")
    run(f"{command(volume, target)} --once --two-way", 1, "from a backup")
    once(volume, target, "--two-way --reset")
    assert volume.get("report") == target.get("report") == b"final"
    passed("a target from a backup reverts nothing")


def mount_points(volume: Tree, target: Tree) -> None:
    volume.put("d/own", b"own")
    once(volume, target, "--two-way")
    expected, point = volume.files(), target.root / "d"
    Tree("elsewhere").put("foreign", b"foreign")
    for how in ["--bind elsewhere", "-t tmpfs tmpfs"]:
        sh(f"mount {how} {point}")
        assert [it["path"] for it in once(volume, target, "--two-way")["skipped"]] == [
            "d"
        ]
        sh(f"umount {point}")
        once(volume, target, "--two-way")
        same(expected, volume.files())
    passed("a mount point deletes nothing and brings nothing")


def permissions(volume: Tree, target: Tree) -> None:
    volume.put("up/secret", b"old")
    sh(f"""cd {volume.root}; chmod 600 up/secret; chown -R 33:33 up; ln up/secret link
        setfacl -m u:2001:rw up/secret; setfacl -d -m u:2002:rwx up""")
    os.setxattr(volume.root / "link", "user.tag", b"red")
    before = acl(volume.root / "link")
    once(volume, target, "--two-way")
    copy = acl(target.root / "link")
    assert "group::---" in copy and (copy == before or "sftp:" in target.url), copy
    target.put("up/secret", b"edited")
    once(volume, target, "--two-way")
    sh(f"cd {target.root}; mv up moved; echo new >moved/new")
    once(volume, target, "--two-way")
    file = volume.root / "moved/secret"
    assert file.samefile(volume.root / "link") and target.get("link") == b"edited"
    assert acl(file) == before and os.getxattr(file, "user.tag") == b"red"
    assert file.stat().st_uid == file.parent.stat().st_uid == 33
    assert "user:2002:rwx" in acl(volume.root / "moved/new")
    passed("edits and renames keep ACLs, attributes, owners and links")


def space(name: str, server: Tree) -> None:
    volume, target = create(name), below(server, "small", "10m")
    with open(volume.root / "image", "wb") as image:
        for index in range(30):
            image.seek(index * MIB + 8192)
            image.write(random.randbytes(4096))
    for day in range(5):
        sh(f"rm -f {volume.root}/dump-*")
        volume.put(f"dump-{day}", random.randbytes(3 * MIB))
        once(volume, target)
    same(volume.files(), target.files())
    assert (target.root / "image").stat().st_blocks * 512 < MIB
    assert list(target.root.glob(f"{CONTROL}/trash-*/deleted-*/dump-3"))
    passed("holes stay holes, and the oldest trash gives way")
    run(f"volume create {name}-restored --size 10M")
    os.mkfifo(target.root / "fifo")
    run(f"mirror {name}-restored {target.url} --restore", 1, "skipped: fifo")
    same(volume.files(), mount(f"{name}-restored").files())
    passed("a sparse file fits its quota again, and an omission fails a restore")


def quota() -> None:
    run("volume create limited --size 12M")
    volume, target = mount("limited"), Tree("limited")
    for day in range(4):
        sh(f"rm -f {target.root}/dump-*")
        target.put(f"dump-{day}", random.randbytes(4 * MIB))
        once(volume, target, "--two-way")
    target.put("film", random.randbytes(13 * MIB))
    target.put("note", b"note")
    volume.put("letter", b"letter")
    run(f"{command(volume, target)} --once --two-way", 1, "failed: film")
    target.delete("film")
    same(volume.files(), target.files())
    passed("under a quota the trash gives way, and one file does not stop the rest")


def growing_log(volume: Tree, target: Tree) -> None:
    done = threading.Event()
    target.put("log", bytes(4 * MIB))

    def write() -> None:
        with open(target.root / "log", "ab", buffering=0) as log:
            while not done.wait(0.002):
                log.write(f"{time.time()}\n".encode())

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    once(volume, target, "--two-way")
    done.set()
    writer.join()
    assert target.get("log").startswith(volume.get("log"))
    passed("a growing log arrives")


def exfat() -> None:
    volume, target = create("case"), Tree("stick")
    sh("""truncate -s 16M image; mkfs.exfat image >/dev/null
        device=$(losetup -f --show image); trap 'losetup -d $device' EXIT
        mount.exfat-fuse $device stick >/dev/null""")
    volume.put("Photos/NOTES.txt", b"text")
    runner = spawn(command(volume, target) + " --two-way")
    until("a first copy", lambda: target.files() == volume.files())
    for old, new in [("Photos/NOTES.txt", "Photos/notes.txt"), ("Photos", "photos")]:
        (volume.root / old).rename(volume.root / new)
        expected = volume.files()
        until(new, lambda: target.files() == expected)  # noqa: B023
    stop(runner)
    same({"photos/notes.txt": b"text"}, volume.files())
    sh("umount stick")
    passed("a change of case arrives on exFAT")


def filesystems() -> None:
    Cluster(0)
    for name, server in {
        "local": Tree("local"),
        "ssh": sftp(Path(TOOLS)),
    }.items():
        volume, target = create(name), below(server, "plain")
        for check in backup, mount_points, permissions, growing_log:
            check(volume, target)
        space(f"{name}-space", server)
    quota()
    exfat()


if __name__ == "__main__":
    main(filesystems)

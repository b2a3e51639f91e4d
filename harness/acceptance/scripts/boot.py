"""Tests permanent mounts and disks without systemd: boot.py CASE BINARY REPOSITORY.

Runs in an empty directory, as the first process of new PID, mount and network namespaces.
"""

import json
import os
import socket
import subprocess
from pathlib import Path
from sys import argv
from typing import Any

from testkit.checks import errno_of, passed
from testkit.commands import Process, isolate, kill, start
from testkit.disks import Disk
from testkit.machines import WORK, attempt, sh, until

CASE, BINARY, REPOSITORY = argv[1:]
HELPER = "./mount.polyfs 127.0.0.1"


def start_node(flags: str) -> Process:
    return start(*f"./polyfs node --listen 127.0.0.1 --serve-waypoint {flags}".split())


def problems(check: str) -> dict[str, Any]:
    found = json.loads(attempt("./polyfs doctor --json --data .").stdout)["checks"]
    return {it["code"]: it for it in found if it["check"] == check and it["code"]}


def guards() -> None:
    """Leaves disk/web mounted, and its cluster down."""
    for point in "disk/web", "ram/web":
        assert attempt(f"{HELPER} {point} -o nofail,wait=0").returncode == 32
        sh(f"! touch {point}/stray")
    passed("a failed mount leaves its mount point unwritable, also without chattr")
    late = subprocess.Popen(f"{HELPER} ram/web -o nofail,wait=forever".split())
    node = start_node("--data node")
    assert late.wait(120) == 0
    sh("touch ram/web/file; ./polyfs umount ram/web; ! touch ram/web/stray")
    assert attempt(f"{HELPER} disk/once -o wait=forever,volume=typo").returncode == 32
    sh(f"{HELPER} disk/once -o _netdev; ./polyfs umount disk/once; rmdir disk/once")
    passed("a late cluster is mounted, and a temporary mount point can be removed")

    sh("chattr -i disk/web")
    bare = os.open("disk/web", os.O_RDONLY)
    sh(f"{HELPER} disk/web -o wait=60,timeout=5")
    os.mkdir("stray", dir_fd=bare)
    file = os.open("disk/web/unsaved", os.O_WRONLY | os.O_CREAT)
    os.write(file, b"saved")
    os.fsync(file)
    kill(node)
    os.write(file, b"lost")
    assert errno_of(os.close, file), "close succeeded without a node"


def fstab() -> None:
    sh("""mkdir disk ram dev; mount -t ramfs none ram; mount -t tmpfs none dev
        cp -a /dev/{null,zero,urandom,fuse} dev""")
    Disk(WORK / "disk")
    sh("mkdir disk/{web,once} ram/web; mount --bind dev /dev")
    syslog = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    syslog.bind("dev/log")
    syslog.settimeout(60)
    guards()

    guide = Path(REPOSITORY, "docs/guides/packages.md").read_text().splitlines()
    [line] = [it for it in guide if " /srv/web polyfs " in it]
    line = line.replace("/srv", f"{WORK}/disk")
    Path("fstab").write_text(line.split(",wait=")[0])
    found = problems("mounts")
    assert found["unsafe_fstab"]["fix"].endswith(line), found
    assert "stray" in sh(found["stranded_files"]["command"].removeprefix("sudo "))
    passed("doctor corrects a line to the guide's, and finds files below a mount")

    stop = subprocess.Popen(["./polyfs", "systemd-helper", "stop", "disk/web"])
    while b"write these files again" not in (message := syslog.recv(1 << 16)):
        print(message)
    assert b"web/unsaved" in message and stop.wait(60) == 1
    passed("lost writes are logged")
    Path("fstab").write_text(line)
    assert list(problems("mounts")) == ["stranded_files"]
    sh("rmdir disk/web/stray")
    assert not problems("mounts")


def disks() -> None:
    sh("""mkdir first pool; truncate -s 3G image; mkfs.btrfs -q image; mount -o loop image pool
        btrfs subvolume create pool/var; random=/proc/sys/kernel/random
        echo "$(findmnt -no SOURCE pool) $PWD/pool/var btrfs subvol=var" >fstab
        cat $random/uuid >boot_id; mount --bind boot_id $random/boot_id""")
    waypoint = "./polyfs waypoint --listen 127.0.0.1 --state pool/var/clusters"
    assert "is not mounted" in attempt(waypoint).stderr
    late = "until grep -qs 'is not mounted' log; do sleep 1; done; mount $PWD/pool/var"
    subprocess.Popen(["bash", "-c", late])
    first = Disk(WORK / "first")
    start_node("--data first --data pool/var/data --capacity 1GiB")
    until("a node starts on a late subvolume", Path("pool/var/data/identity").exists)
    assert "own boot ID" in sh("cat log") and "container_boot_id" in problems("zones")
    first.fail()
    sh("mkdir m")
    subprocess.Popen(f"{HELPER} m -o wait=forever".split())
    until("the waypoint's disk is free", lambda: not attempt("umount first").returncode)
    assert sh("ss -Htln sport 7790") and sh("ss -Htln sport 7792")


if __name__ == "__main__":
    isolate()
    for name in "polyfs", "mount.polyfs":
        os.symlink(BINARY, name)
    sh("""touch fstab; mount --bind fstab /etc/fstab
        mount -t tmpfs none /run; mount -t tmpfs none /var/lib""")
    {"fstab": fstab, "disks": disks}[CASE]()

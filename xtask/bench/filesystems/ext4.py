"""ext4 on a loop device whose cache flushes are the syncs of a process, so that they can be delayed like a server's."""

from pathlib import Path

from ..commands import run, wait_until
from .base import Filesystem

# Lazy initialisation would write during the measurement.
MKFS_OPTIONS = {"ext4": ["-m0", "-b4096", "-E", "lazy_itable_init=0,lazy_journal_init=0"], "btrfs": []}


def create_image(image: Path, kind: str) -> None:
    """A sparse file with an empty filesystem."""
    run("truncate", "--size=16G", image)
    run(f"mkfs.{kind}", "-q", *MKFS_OPTIONS[kind], image)


class Ext4(Filesystem):
    """The only server is bindfs, through which the loop device reaches its image. Each flush is one fsync of bindfs."""

    def __init__(self, name: str, home: Path, address: str) -> None:
        super().__init__(name, home)
        self.hosts = {"disk": address}

    def start_servers(self) -> None:
        if not self.servers:
            create_image(self.data / "image", "ext4")
        # If ext4 were mounted in its namespace, a killed bindfs could wait forever for its own response to the last flush.
        self.serve("disk", "unshare", "--mount", "bindfs", "-f", "--multithreaded", "--xattr-none", self.data, self.runtime)
        wait_until("bindfs", Path(f"/proc/{self.servers['disk'].pid}/root{self.runtime}/image").exists, limit=30, pause=0.1)

    def mount(self, point: Path, *_: object) -> None:
        namespace = f"--mount=/proc/{self.servers['disk'].pid}/ns/mnt"
        device = run("nsenter", namespace, "losetup", "--find", "--show", self.runtime / "image").strip()
        try:
            run("mount", "-t", "ext4", device, point)
        finally:
            # The kernel postpones this until the device's last mount ends.
            run("losetup", "--detach", device)

    def unmount(self, point: Path) -> None:
        run("umount", point)

    def detach_mounts(self) -> None:
        if self.point.is_mount():
            run("umount", "--lazy", self.point)

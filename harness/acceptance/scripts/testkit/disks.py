"""A test host's disk, which loses its unsynced writes at a power-off: ext4 on a loop device."""

import fcntl
import os
import struct
from pathlib import Path

from .checks import Poller
from .commands import run

EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
until = Poller(120, 0.2)


def cut_off(point: Path) -> None:
    """From now on nothing reaches the device of the filesystem mounted there, not even the journal."""
    descriptor = os.open(point, os.O_RDONLY)
    assert os.fstat(descriptor).st_dev != point.parent.stat().st_dev
    fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
    os.close(descriptor)


class Disk:
    def __init__(self, point: Path) -> None:
        self.point, self.image = point, point.with_suffix(".img")
        run("truncate", "-s", "40G", self.image)
        run("mkfs.ext4", "-qm0", "-Elazy_itable_init,lazy_journal_init", self.image)
        self.mount()

    def mount(self) -> None:
        run("mount", "-o", "loop,noinit_itable", self.image, self.point)

    def fail(self) -> None:
        cut_off(self.point)

    def recover(self) -> None:
        """Mounts what the device has. The host's processes must have been killed."""
        run("umount", "--lazy", self.point)
        until(f"{self.image} is free", lambda: not run("losetup", "--associated", self.image))
        self.mount()

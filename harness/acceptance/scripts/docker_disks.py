"""A test host's disk, which loses its unsynced writes at a power-off: ext4 on a loop device."""

import fcntl
import os
import struct
import subprocess
import time
from pathlib import Path

EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2


def run(*words: str | Path) -> str:
    return subprocess.check_output(words, text=True)


class Disk:
    def __init__(self, point: Path) -> None:
        self.point, self.image = point, point.with_suffix(".img")
        run("truncate", "-s", "40G", self.image)
        run("mkfs.ext4", "-qm0", "-Elazy_itable_init,lazy_journal_init", self.image)
        self.mount()

    def mount(self) -> None:
        run("mount", "-o", "loop,noinit_itable", self.image, self.point)

    def fail(self) -> None:
        """From now on nothing reaches the device, not even the journal."""
        descriptor = os.open(self.point, os.O_RDONLY)
        assert os.fstat(descriptor).st_dev != self.image.stat().st_dev
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        os.close(descriptor)

    def recover(self) -> None:
        """Mounts what the device has. The host's processes must have been killed."""
        run("umount", "--lazy", self.point)
        deadline = time.monotonic() + 120
        while run("losetup", "--associated", self.image):
            assert time.monotonic() < deadline, f"{self.image} is still in use"
            time.sleep(0.2)
        self.mount()

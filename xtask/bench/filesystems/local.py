"""References without replication, and filesystems that the user has mounted."""

from pathlib import Path

from ..commands import Word
from .base import Filesystem


class Native(Filesystem):
    """The local disk: the limit of this machine."""


class BindFs(Filesystem):
    """A FUSE pass-through to the local disk: what FUSE itself costs."""

    def mount_command(self, point: Path) -> list[Word]:
        return ["bindfs", "-f", "--multithreaded", "-o", "allow_other,default_permissions", self.data, point]


class Existing(Filesystem):
    """Any directory. Its processes are outside the sandbox, so they are neither measured nor restarted."""

    def __init__(self, name: str, home: Path, point: Path) -> None:
        super().__init__(name, home)
        self.point = point

"""The filesystems that can be measured. A replicated one runs three servers on this machine."""

from pathlib import Path

from .base import Filesystem
from .cephfs import CephFs
from .glusterfs import GlusterFs
from .local import BindFs, Native
from .moosefs import MooseFs
from .polyfs import PolyFs
from .seaweedfs import SeaweedFs

OTHERS: dict[str, type[Filesystem]] = {
    "native": Native,
    "bindfs": BindFs,
    "glusterfs": GlusterFs,
    "cephfs": CephFs,
    "moosefs": MooseFs,
    "seaweedfs": SeaweedFs,
}
NAMES = ["polyfs", "deferred", "tls", "encrypted", *OTHERS]


def create(name: str, home: Path, binary: Path) -> Filesystem:
    if name == "polyfs":
        return PolyFs(name, home, binary, "127.1.4")
    if name == "deferred":
        return PolyFs(name, home, binary, "127.1.5", metadata="deferred")
    if name == "tls":
        return PolyFs(name, home, binary, "10.77.6", has_secret=True, is_bridged=True)
    if name == "encrypted":
        return PolyFs(name, home, binary, "127.1.9", has_disk_key=True)
    return OTHERS[name](name, home)

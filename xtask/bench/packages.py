"""Fetches the programs that a benchmark needs into the tool cache.

Debian packages are unpacked and not installed, since an installation would enable their servers on all interfaces. The
sandbox lays them over /usr. Their versions are those of the machine's Debian release.
"""

import os
import shutil
import tempfile
from pathlib import Path

from .commands import Failure, progress, run

CACHE = Path(os.environ.get("POLYFS_CACHE", "/var/tmp/polyfs-tools")).absolute()
DEBIAN = {
    "fio": ["fio"],
    "dbench": ["dbench"],
    "postgresql": ["postgresql"],
    "mariadb": ["mariadb-server", "sysbench"],
    "dokuwiki": ["dokuwiki", "php-cli"],
    "rsync": ["rsync"],
    "pip": ["python3-pip"],
    "perf": ["linux-perf"],
    "ext4": ["e2fsprogs"],
    "btrfs": ["btrfs-progs"],
    "bindfs": ["bindfs"],
    "glusterfs": ["glusterfs-server", "glusterfs-client"],
    "moosefs": ["moosefs-master", "moosefs-chunkserver", "moosefs-client", "moosefs-cli"],
    "cephfs": ["ceph-mon", "ceph-osd", "ceph-mds", "ceph-common", "ceph-fuse"],
}
LIMIT_SECONDS = 1800


def tree(name: str) -> Path:
    """The unpacked files of these packages, and of their dependencies, that the machine lacks."""
    return CACHE / "bench" / name


def file(name: str, path: str) -> Path:
    """A file outside /usr, whether its package is unpacked or installed."""
    unpacked = tree(name) / path
    return unpacked if unpacked.exists() else Path("/", path)


def fetch(name: str) -> None:
    if tree(name).is_dir():
        return
    if not shutil.which("apt-get"):
        raise Failure(f"cannot fetch {name}: the benchmarks need Debian's apt-get")
    progress(f"fetching {' '.join(DEBIAN[name])}")
    tree(name).parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=tree(name).parent) as temporary:
        archives, unpacked = Path(temporary), Path(temporary, "tree")
        (archives / "partial").mkdir()
        (unpacked / "usr").mkdir(parents=True)
        apt = ["apt-get", "-o", "Debug::NoLocking=1", "-o", f"Dir::Cache::archives={archives}"]
        download = [*apt, "install", "--yes", "--download-only", "--no-install-recommends", *DEBIAN[name]]
        try:
            run(*download, timeout=LIMIT_SECONDS)
        except Failure:
            run("apt-get", "update", timeout=LIMIT_SECONDS)
            run(*download, timeout=LIMIT_SECONDS)
        # dokuwiki has links where its PHP libraries have directories. tar can replace only a link by a directory.
        for package in sorted(archives.glob("*.deb")):
            run("dpkg-deb", "--extract", package, unpacked, timeout=LIMIT_SECONDS)
        # On the machine these are links into /usr.
        for top in ("bin", "sbin", "lib"):
            if (unpacked / top).is_dir():
                run("cp", "--archive", "--link", "--force", unpacked / top, unpacked / "usr")
        unpacked.rename(tree(name))

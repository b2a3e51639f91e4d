"""What a row works with: one filesystem on the hosts, its mounts, and the conditions to measure under."""

import contextlib
import http.client
import re
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from ..commands import Failure, run, wait_until
from ..filesystems.base import Filesystem
from ..filesystems.cephfs import CephFs
from ..filesystems.ext4 import Ext4
from ..filesystems.glusterfs import GlusterFs
from ..filesystems.polyfs import HTTP_PORT, PolyFs
from .files import commit, fill, opened
from .hosts import NETWORK, NUMBERS, Hosts, enter, enter_server, number_of
from .profile import Profile

Figures = dict[str, float]
DATABASE_COLUMN = "polyfs-database"
POLYFS_COLUMNS = ("polyfs", DATABASE_COLUMN)
LOCAL_COLUMN = "ext4"
PEERS: dict[str, Callable[[str, Path, str], Filesystem]] = {
    "glusterfs": GlusterFs,
    "glusterfs-db": partial(GlusterFs, group="db-workload"),
    "cephfs": CephFs,
}
METRICS_CACHE_SECONDS = 1.2
# A local volume's leaders follow a host that has written in three periods of 10 s.
STEADY_WRITER_SECONDS = 32
FOLLOW_LIMIT_SECONDS = 60


def create_filesystem(name: str, round_number: int, home: Path, binary: Path) -> Filesystem:
    """Each round has its own directories, so that it finds no sockets or PID files of an earlier one."""
    label = f"{name}-{round_number}"
    if name in PEERS:
        return PEERS[name](label, home, NETWORK)
    if name == LOCAL_COLUMN:
        return Ext4(label, home, f"{NETWORK}.{NUMBERS[1]}")
    database = "database" if name == DATABASE_COLUMN else None
    return PolyFs(label, home, binary, NETWORK, has_secret=True, has_metrics=True, database=database)


def leaders(polyfs: PolyFs) -> dict[int, int]:
    """How many regions each host leads."""
    return {number_of(node["address"]): node["leaders"] for node in polyfs.status()["nodes"]}


def database_leaders(polyfs: PolyFs) -> set[int]:
    """The hosts that lead the data regions of the database volume."""
    status = polyfs.status()
    volume = next(it for it in status["volumes"] if it["name"] == polyfs.database)
    return {number_of(node["address"]) for node in status["nodes"] if node["id"] in volume["placement"]["leaders"]}


def next_host(number: int, steps: int = 1) -> int:
    return (number - 1 + steps) % len(NUMBERS) + 1


class Cluster:
    """`scratch` is a local directory that all clusters share."""

    def __init__(self, filesystem: Filesystem, hosts: Hosts, profile: Profile, scratch: Path) -> None:
        self.filesystem, self.hosts, self.profile, self.scratch = filesystem, hosts, profile, scratch
        # The host of the measured mount.
        self.host = NUMBERS[1]
        self.inputs: dict[str, Path] = {}

    def start(self) -> None:
        """Mounts on the host after that of PolyFS's leaders or CephFS's active MDS."""
        filesystem, syncs = self.filesystem, self.hosts.syncs()
        filesystem.enter = {server: enter_server(number_of(address)) for server, address in filesystem.hosts.items()}
        filesystem.start_servers()
        if isinstance(filesystem, PolyFs):
            wait_until("the regions' leaders", lambda: sum(leaders(filesystem).values()) > len(NUMBERS))
            led = leaders(filesystem)
            self.host = next_host(max(led, key=led.__getitem__))
        if isinstance(filesystem, CephFs):
            self.host = next_host(number_of(filesystem.hosts[filesystem.active_mds()]))
        filesystem.enter["mount"] = enter(self.host)
        filesystem.mount(filesystem.point)
        if self.hosts.syncs() == syncs:
            raise Failure("the servers' syncs are not intercepted; use a dynamically linked binary")
        # Leaders that start on this host by chance would not stay there.
        self.attract_leaders(STEADY_WRITER_SECONDS)

    def attract_leaders(self, at_least_seconds: float = 0) -> None:
        """Writes to a database volume until the mount's host leads all its data. Other filesystems need nothing."""
        polyfs, earliest = self.filesystem, time.monotonic() + at_least_seconds
        if not isinstance(polyfs, PolyFs) or not polyfs.database:
            return
        path = polyfs.point / "steady-writer"

        def has_followed() -> bool:
            if time.monotonic() >= earliest and database_leaders(polyfs) == {self.host}:
                return True
            # A small file would be stored with the metadata, whose writes do not count.
            if not path.exists():
                fill(path, 1)
            with opened(path) as file:
                commit(file, [0])
            return False

        wait_until(f"the volume's leaders to move to host {self.host}", has_followed, limit=at_least_seconds + FOLLOW_LIMIT_SECONDS)

    def recover(self) -> None:
        """A failed row may have damaged its inputs."""
        self.inputs.clear()
        self.filesystem.recover()

    def remount(self) -> None:
        """Afterwards, calls show what the servers have. GlusterFS may still send a closed file, so this waits for it."""
        self.hosts.settle()
        self.filesystem.remount()

    def start_cold(self) -> None:
        self.remount()
        # A new mount takes a moment to find the servers on its own host.
        time.sleep(self.profile.warm_up_s)

    @contextlib.contextmanager
    def deferring(self) -> Iterator[None]:
        """PolyFS's default volume defers its metadata in this block. A database volume always does."""
        polyfs = self.filesystem
        if not isinstance(polyfs, PolyFs) or polyfs.database:
            yield
            return
        mode = next(it["metadata"] for it in polyfs.status()["volumes"] if it["name"] == "default")
        try:
            polyfs.set_metadata("deferred")
            yield
        finally:
            polyfs.set_metadata(mode)
        self.remount()

    def incoherent_percent(self, count: int, total: int, what: str) -> float:
        """The peers may cache for a fixed time, but PolyFS promises coherence, so it fails unless the count is 0."""
        if count and isinstance(self.filesystem, PolyFs):
            raise Failure(f"{count} of {total} {what}")
        return 100 * count / total

    def new_directory(self) -> Path:
        directory = Path(tempfile.mkdtemp(dir=self.filesystem.point))
        directory.chmod(0o755)
        return directory

    def input(self, name: str, create: Callable[[Path], object]) -> Path:
        """A file or tree on the mount that rows share."""
        if name not in self.inputs:
            self.inputs[name] = self.new_directory() / name
            create(self.inputs[name])
            self.attract_leaders()
            self.hosts.settle()
        return self.inputs[name]

    @contextlib.contextmanager
    def second_mount(self, *, has_own_volume: bool = False, steps: int = 1) -> Iterator[Path]:
        """A mount on another host, `steps` after that of the first. Only PolyFS gets a further volume."""
        filesystem = self.filesystem
        point = Path(tempfile.mkdtemp(dir=filesystem.point.parent))
        options = []
        if has_own_volume and isinstance(filesystem, PolyFs):
            volume = f"tenant{time.monotonic_ns()}"
            run(*filesystem.command("volume", "create", volume))
            options = ["--volume", volume]
        try:
            filesystem.enter["mount"] = enter(next_host(self.host, steps))
            filesystem.mount(point, *options)
        finally:
            filesystem.enter["mount"] = enter(self.host)
        yield point
        filesystem.unmount(point)

    def fast_links(self, extra_sync_ms: int = 0) -> contextlib.AbstractContextManager[None]:
        return self.hosts.slowed(self.profile.round_trip_ms, self.profile.sync_ms + extra_sync_ms, self.profile.fast_mbit)

    def slow_links(self) -> contextlib.AbstractContextManager[None]:
        return self.hosts.slowed(self.profile.round_trip_ms, self.profile.sync_ms, self.profile.slow_mbit)

    def copy_limit_mbit(self) -> int | None:
        """A local disk has no link that would limit a copy."""
        return self.profile.slow_mbit if isinstance(self.filesystem, Ext4) else None

    def remote_requests(self) -> int | None:
        """How many requests the other hosts have served, if the filesystem reports it."""
        if not isinstance(self.filesystem, PolyFs):
            return None
        time.sleep(METRICS_CACHE_SECONDS)
        counts = []
        for number in set(NUMBERS) - {self.host}:
            with contextlib.closing(http.client.HTTPConnection(f"{NETWORK}.{number}", HTTP_PORT, timeout=20)) as connection:
                connection.request("GET", "/metrics?scope=node")
                text = connection.getresponse().read().decode()
            counts += re.findall(r"node_request_duration_seconds_count\{.*\} (\d+)", text)
        if not counts:
            raise Failure("the nodes' metrics have no request counts")
        return sum(map(int, counts))

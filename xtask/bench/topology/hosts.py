"""Three hosts on a switch, each with its own network namespace, name and boot ID. The sandbox removes them."""

import contextlib
import ctypes
import fcntl
import mmap
import os
import struct
import subprocess
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

from ..commands import Failure, Word, run, wait_until

NETWORK = "10.77.0"
NUMBERS = (1, 2, 3)
# The last byte of the benchmark's own address, from which it administers the clusters.
GATEWAY = 254
RUNTIME = Path("/run/topology")
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
# Heartbeats stay below this in a quarter of a second.
QUIET_BYTES = 100_000


class Shared(ctypes.Structure):
    """See shared.h."""

    _fields_ = (
        ("one_way_ns", ctypes.c_int64),
        ("sync_ns", ctypes.c_int64),
        ("syncs", ctypes.c_int64),
        ("sent_bytes", ctypes.c_int64 * (len(NUMBERS) + 1)),
        ("received_bytes", ctypes.c_int64 * (len(NUMBERS) + 1)),
    )


def number_of(address: str) -> int:
    """The host of an address, with or without a port."""
    return int(address.partition(":")[0].rpartition(".")[2])


def create_port(number: int) -> int:
    """Returns the switch's end of a new link."""
    try:
        port = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    except OSError as error:
        raise Failure(f"cannot open /dev/net/tun: {error.strerror}") from error
    device, ip = f"lan{number}", ["ip"]
    fcntl.ioctl(port, TUNSETIFF, struct.pack("16sH22x", device.encode(), IFF_TUN | IFF_NO_PI))
    if number != GATEWAY:
        run("ip", "netns", "add", f"host{number}")
        run("ip", "link", "set", device, "netns", f"host{number}")
        ip += ["-n", f"host{number}"]
    run(*ip, "link", "set", "lo", "up")
    # Large packets save the CPU time that a network card's offloads would.
    run(*ip, "link", "set", device, "up", "mtu", 16000, "txqueuelen", 10000)
    run(*ip, "address", "add", f"{NETWORK}.{number}/32", "dev", device)
    # Keeps slow start and the machine's default congestion control out of the results.
    run(*ip, "route", "add", f"{NETWORK}.0/24", "dev", device, "initcwnd", 200, "initrwnd", 200, "congctl", "reno")
    return port


def enter(number: int) -> list[Word]:
    """A prefix that runs a command on this host."""
    script = f'hostname host{number} && mount --bind {RUNTIME}/boot{number} /proc/sys/kernel/random/boot_id && exec "$@"'
    unshare = ["unshare", "--mount", "--uts", "--propagation=unchanged"]
    return ["nsenter", f"--net=/run/netns/host{number}", *unshare, "sh", "-c", script, "sh"]


def enter_server(number: int) -> list[Word]:
    """Also gives the command an emulated disk."""
    return [*enter(number), "env", f"LD_PRELOAD={RUNTIME}/disk.so"]


class Hosts:
    """Mounts that a host makes under `mounts` are visible everywhere."""

    def __init__(self, mounts: Path) -> None:
        RUNTIME.mkdir()
        mounts.mkdir()
        run("mount", "--bind", "--make-shared", mounts, mounts)
        for number in NUMBERS:
            (RUNTIME / f"boot{number}").write_text(f"{uuid.uuid4()}\n")
        # GlusterFS resolves its own name.
        (RUNTIME / "hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{NETWORK}.{it} host{it}\n" for it in NUMBERS))
        run("mount", "--bind", RUNTIME / "hosts", "/etc/hosts")
        with (RUNTIME / "shared").open("w+b") as file:
            file.truncate(ctypes.sizeof(Shared))
            self.shared = Shared.from_buffer(mmap.mmap(file.fileno(), 0))
        run("cc", "-O2", "-shared", "-fPIC", "-o", RUNTIME / "disk.so", Path(__file__).with_name("disk.c"))
        run("cc", "-O2", "-o", RUNTIME / "switch", Path(__file__).with_name("switch.c"))
        ports = [create_port(number) for number in (GATEWAY, *NUMBERS)]
        self.switch = subprocess.Popen([RUNTIME / "switch", *map(str, ports)], pass_fds=ports, start_new_session=True)
        # A real switch does not wait for the hosts' CPUs. Containers may forbid real-time scheduling.
        with contextlib.suppress(PermissionError):
            os.sched_setscheduler(self.switch.pid, os.SCHED_FIFO, os.sched_param(1))
        self.set(0, 0, None)

    def set(self, round_trip_ms: int, sync_ms: int, megabits: int | None) -> None:
        self.shared.one_way_ns, self.shared.sync_ns = round_trip_ms * 500_000, sync_ms * 1_000_000
        # Deleting the queue would drop its packets.
        rate = ["rate", f"{megabits}mbit", "burst", "64k"] if megabits else ["rate", "20gbit", "burst", "16m"]
        for it in NUMBERS:
            run("tc", "-n", f"host{it}", "qdisc", "replace", "dev", f"lan{it}", "root", "tbf", *rate, "latency", "100ms")

    @contextlib.contextmanager
    def slowed(self, round_trip_ms: int, sync_ms: int, megabits: int) -> Iterator[None]:
        """Outside this block, links and syncs run at the machine's speed."""
        try:
            self.set(round_trip_ms, sync_ms, megabits)
            yield
        finally:
            self.set(0, 0, None)

    def syncs(self) -> int:
        return int(self.shared.syncs)

    def sent_bytes(self) -> list[int]:
        return [self.shared.sent_bytes[number] for number in NUMBERS]

    def received_bytes(self, number: int) -> int:
        return int(self.shared.received_bytes[number])

    def settle(self) -> None:
        """Waits until replicas have stopped catching up."""

        def is_quiet() -> bool:
            before = sum(self.sent_bytes())
            time.sleep(0.25)
            return sum(self.sent_bytes()) - before < QUIET_BYTES

        wait_until("quiet links", is_quiet, pause=0)

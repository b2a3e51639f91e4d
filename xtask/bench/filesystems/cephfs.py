"""CephFS: three monitors, three OSDs on sparse files, an MDS with a standby, and ceph-fuse. fsync waits for all OSDs."""

import json
import signal
import uuid
from pathlib import Path

from ..commands import Word, run, wait_until
from .base import Fault, Filesystem

FSID = "7a1f6d0e-3c55-4b0e-9f0a-0d5b1c2e4f60"
NAMES = ("a", "b", "c")
SETTINGS = """\
[global]
fsid = {fsid}
mon_host = {monitors}
mon_initial_members = a,b,c
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
auth_allow_insecure_global_id_reclaim = false
ms_bind_msgr1 = false
osd_pool_default_size = 3
osd_pool_default_min_size = 2
osd_pool_default_pg_autoscale_mode = off
osd_crush_chooseleaf_type = 1
mon_data_avail_warn = 1
mon_data_avail_crit = 1
run_dir = {runtime}
crash_dir = {logs}/crash
admin_socket = {runtime}/$name.asok
log_file = {logs}/$name.log
mon_cluster_log_file = {logs}/cluster.log
mon_data = {data}/mon.$id
mds_data = {data}/mds.$id
osd_data = {data}/osd.$id
keyring = {data}/$type.$id/keyring
[client]
admin_socket =
[osd]
bluestore_block_create = true
bluestore_block_size = 17179869184
osd_memory_target = 1610612736
"""
HOST_SETTINGS = """\
[mon.{name}]
public_addr = {host}
[mds.{name}]
public_addr = {host}
[osd.{number}]
public_addr = {host}
cluster_addr = {host}
crush_location = root=default host={name}
"""


class CephFs(Filesystem):
    def __init__(self, name: str, home: Path, network: str = "127.1.3") -> None:
        super().__init__(name, home)
        for number, host in enumerate(NAMES):
            self.hosts |= dict.fromkeys((f"mon.{host}", f"mds.{host}", f"osd.{number}"), f"{network}.{number + 1}")

    def command(self, program: str, *words: Word) -> list[Word]:
        return [program, "--conf", self.runtime / "ceph.conf", *words]

    def ceph(self, *words: Word) -> str:
        return run(*self.command("ceph", *words), timeout=60)

    def create_monitors(self) -> None:
        addresses = {name: f"[v2:{self.hosts[f'mon.{name}']}:3300]" for name in NAMES}
        monitors = " ".join(addresses.values())
        text = SETTINGS.format(fsid=FSID, monitors=monitors, runtime=self.runtime, logs=self.logs, data=self.data)
        for number, name in enumerate(NAMES):
            text += HOST_SETTINGS.format(number=number, name=name, host=self.hosts[f"osd.{number}"])
        (self.runtime / "ceph.conf").write_text(text)
        keyring, monitor_map = self.data / "keyring", self.data / "monmap"
        run("ceph-authtool", "--create-keyring", keyring, "--gen-key", "-n", "mon.", "--cap", "mon", "allow *")
        members = [word for name, address in addresses.items() for word in ("--addv", name, address)]
        run("monmaptool", "--create", "--fsid", FSID, *members, monitor_map)
        for name in NAMES:
            (self.data / f"mon.{name}").mkdir()
            run(*self.command("ceph-mon", "--mkfs", "-i", name, "--monmap", monitor_map, "--keyring", keyring))

    def create_osd(self, number: int) -> None:
        (self.data / f"osd.{number}").mkdir()
        identity = str(uuid.uuid4())
        self.ceph("osd", "new", identity, number)
        run(*self.command("ceph-osd", "-i", number, "--mkfs", "--osd-uuid", identity, "--no-mon-config"))

    def start_servers(self) -> None:
        is_new = not self.servers
        if is_new:
            self.create_monitors()
        for name in NAMES:
            self.serve(f"mon.{name}", *self.command("ceph-mon", "-f", "-i", name))
        wait_until("a quorum of monitors", lambda: self.ceph("mon", "stat"), pause=2)
        for number in range(len(NAMES)):
            if is_new:
                self.create_osd(number)
            self.serve(f"osd.{number}", *self.command("ceph-osd", "-f", "-i", number))
        wait_until("the OSDs", lambda: json.loads(self.ceph("osd", "stat", "-f", "json"))["num_up_osds"] == 3, pause=3)
        if is_new:
            self.ceph("osd", "pool", "create", "metadata", 16)
            self.ceph("osd", "pool", "create", "data", 32)
            self.ceph("fs", "new", "bench", "metadata", "data")
        for name in ("a", "b"):
            (self.data / f"mds.{name}").mkdir(exist_ok=True)
            self.serve(f"mds.{name}", *self.command("ceph-mds", "-f", "-i", name))
        wait_until("an active MDS", lambda: "up:active" in self.ceph("mds", "stat"), pause=3)

    def mount_command(self, point: Path) -> list[Word]:
        return self.command("ceph-fuse", "-f", "--client_mountpoint=/", point)

    def active_mds(self) -> str:
        return "mds.a" if "0=a" in self.ceph("mds", "stat") else "mds.b"

    def faults(self) -> list[Fault]:
        active = self.active_mds()
        return [
            Fault("kill -9 an OSD", ("osd.1",)),
            Fault("freeze an OSD", ("osd.1",), signal.SIGSTOP),
            Fault("kill -9 the leading monitor", ("mon.a",)),
            Fault("kill -9 the active MDS", (active,)),
            Fault("kill -9 the leading monitor, an OSD and the active MDS", ("mon.a", "osd.0", active)),
        ]

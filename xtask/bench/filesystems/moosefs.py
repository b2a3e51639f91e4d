"""MooseFS: a master and three chunk servers, with three copies. fsync does not wait for their disks."""

import signal
import socket
from pathlib import Path

from ..commands import Word, run, wait_until
from .base import Fault, Filesystem

# A chunk server refuses 127.0.0.0/8, so these are added to the loopback device.
HOSTS = {f"chunks{number}": f"10.77.2.{number}" for number in (1, 2, 3)}
MASTER, CLIENT_PORT = HOSTS["chunks1"], 9421


def is_listening() -> bool:
    with socket.create_connection((MASTER, CLIENT_PORT), 5):
        return True


class MooseFs(Filesystem):
    def write(self, name: str, text: str) -> Path:
        path = self.runtime / name
        path.write_text(text)
        return path

    def configuration(self, server: str, **settings: Word) -> Path:
        (self.data / server).mkdir(exist_ok=True)
        settings |= {"WORKING_USER": "root", "WORKING_GROUP": "root", "NICE_LEVEL": 0, "DISABLE_OOM_KILLER": 0}
        settings["DATA_PATH"] = self.data / server
        return self.write(f"{server}.cfg", "".join(f"{name} = {value}\n" for name, value in settings.items()))

    def start_servers(self) -> None:
        master = self.configuration(
            "master",
            EXPORTS_FILENAME=self.write("exports.cfg", "* / rw,alldirs,maproot=0\n* . rw\n"),
            TOPOLOGY_FILENAME=self.write("topology.cfg", ""),
            MATOML_LISTEN_HOST=MASTER,
            MATOCS_LISTEN_HOST=MASTER,
            MATOCL_LISTEN_HOST=MASTER,
        )
        if not self.servers:
            (self.data / "master/metadata.mfs").write_text("MFSM NEW")
            for host in HOSTS.values():
                run("ip", "address", "add", f"{host}/32", "dev", "lo")
        # -a replays the change log after a crash.
        self.serve("master", "mfsmaster", "-a", "-f", "-c", master, "start")
        wait_until("the MooseFS master", is_listening)
        for server, host in HOSTS.items():
            disk = self.data / f"{server}-disk"
            disk.mkdir(exist_ok=True)
            disks = self.write(f"{server}-disks.cfg", f"{disk}\n")
            file = self.configuration(
                server, HDD_CONF_FILENAME=disks, MASTER_HOST=MASTER, BIND_HOST=host, CSSERV_LISTEN_HOST=host
            )
            self.serve(server, "mfschunkserver", "-f", "-c", file, "start")
        wait_until("the chunk servers", self.has_chunk_servers, pause=1)

    def has_chunk_servers(self) -> bool:
        listing = run("mfscli", "-H", MASTER, "-SCS", "-2")
        return all(host in listing for host in HOSTS.values())

    def mount_command(self, point: Path) -> list[Word]:
        return ["mfsmount", "-f", point, "-H", MASTER]

    def configure(self) -> None:
        run("mfssetgoal", "-r", 3, self.point)
        # By default, deleted data stays for a day.
        run("mfssettrashtime", "-r", 0, self.point)

    def faults(self) -> list[Fault]:
        return [
            Fault("kill -9 a chunk server", ("chunks2",)),
            Fault("freeze a chunk server", ("chunks2",), signal.SIGSTOP),
            Fault("kill -9 the master, and restart it after 30 s", ("master",), restart_after=30),
        ]

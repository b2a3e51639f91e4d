"""SeaweedFS: a master, a filer, and three volume servers that each hold a copy. fsync does not wait for their disks."""

import http.client
import tempfile
from pathlib import Path

from ..commands import Word, wait_until
from .base import Filesystem

HOST = "127.1.7.1"
MASTER, FILER = f"{HOST}:9333", f"{HOST}:8888"
WEED = ("weed", "-logtostderr")


def stores_a_file() -> bool:
    connection = http.client.HTTPConnection(FILER, timeout=10)
    try:
        connection.request("PUT", "/ready", bytes(4096))
        return connection.getresponse().status == http.client.CREATED
    finally:
        connection.close()


class SeaweedFs(Filesystem):
    def directory(self, name: str) -> Path:
        (self.data / name).mkdir(exist_ok=True)
        return self.data / name

    def start_servers(self) -> None:
        options = ["-defaultReplication=002", "-volumeSizeLimitMB=1024", "-telemetry=false"]
        self.serve("master", *WEED, "master", f"-ip={HOST}", f"-mdir={self.directory('master')}", *options)
        for number in (1, 2, 3):
            server = f"volumes{number}"
            options = [f"-ip=127.1.7.{number}", f"-port=808{number}", f"-dir={self.directory(server)}", "-max=32"]
            self.serve(server, *WEED, "volume", f"-mserver={MASTER}", *options)
        self.serve("filer", *WEED, "filer", f"-ip={HOST}", f"-master={MASTER}", f"-defaultStoreDir={self.directory('filer')}")
        wait_until("the filer", stores_a_file, pause=1)

    def mount_command(self, point: Path) -> list[Word]:
        return [*WEED, "mount", f"-dir={point}", f"-filer={FILER}", f"-cacheDir={tempfile.mkdtemp(dir=self.data)}"]

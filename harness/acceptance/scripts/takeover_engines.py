"""The databases of takeover.py and database_outages.py. Each stores text values under numeric keys.

Their buffers and logs are small, so that checkpoints and log rewrites run during the load.
"""

import base64
import contextlib
import http.client
import json
import os
import socket
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from sqlite_server import PORT
from testkit.machines import sh, until

CACHE = os.environ.get("POLYFS_CACHE", "/var/tmp/polyfs-tools")
# Returns whether the server has acknowledged the commit. It may raise OSError instead.
Put = Callable[[int, str], bool]


class Engine(ABC):
    """One instance of a database. `data` is its directory, as this process sees it."""

    SYNCED: str
    UNSYNCED: str

    def __init__(self, address: str, data: str) -> None:
        self.address, self.data = address, data

    @abstractmethod
    def server(self) -> str:
        """The command that serves the working directory."""

    @abstractmethod
    def probe(self) -> str:
        """A command that succeeds once the server can take commits."""

    @abstractmethod
    def connect(self) -> AbstractContextManager[Put]: ...

    @abstractmethod
    def rows(self) -> dict[int, str]: ...

    @abstractmethod
    def check(self) -> None:
        """Runs the engine's own integrity check."""


@contextlib.contextmanager
def session(command: str, request: str) -> Iterator[Put]:
    """A client that prints OK for each `request` that has succeeded."""
    pipe, merged = subprocess.PIPE, subprocess.STDOUT
    with subprocess.Popen(
        command.split(), stdin=pipe, stdout=pipe, stderr=merged, text=True
    ) as client:

        def put(key: int, value: str) -> bool:
            assert client.stdout
            print(request.format(key, value), file=client.stdin, flush=True)
            return bool(client.stdout.readline() == "OK\n")

        yield put


def pairs(text: str) -> dict[int, str]:
    words = text.split()
    return dict(zip(map(int, words[::2]), words[1::2], strict=True))


class MariaDb(Engine):
    SYNCED = "--innodb-flush-log-at-trx-commit=1"
    UNSYNCED = "--innodb-flush-log-at-trx-commit=0"
    USR = f"{CACHE}/mariadb-server-core/usr"

    def server(self) -> str:
        return (
            f"{self.USR}/sbin/mariadbd --no-defaults --basedir={self.USR} --datadir=$PWD"
            " --user=root --socket=/run/socket --skip-grant-tables --skip-name-resolve"
            " --innodb-buffer-pool-size=8M --innodb-log-file-size=4M"
        )

    def client(self) -> str:
        return f"{self.USR}/bin/mariadb --no-defaults --skip-reconnect -Nn -h {self.address}"

    def probe(self) -> str:
        return f"""{self.client()} -e 'create database if not exists db;
            create table if not exists db.t (k int primary key, v text, key (v(16)))'"""

    def connect(self) -> AbstractContextManager[Put]:
        # The client exits at the first error.
        return session(self.client(), "insert db.t values ({}, '{}');\nselect 'OK';")

    def rows(self) -> dict[int, str]:
        return pairs(sh(f"{self.client()} -e 'select k, v from db.t'"))

    def check(self) -> None:
        report = sh(f"{self.client()} -e 'check table db.t extended'")
        assert report.split() == ["db.t", "check", "status", "OK"], report


class Postgres(Engine):
    SYNCED = "-c synchronous_commit=on"
    UNSYNCED = "-c synchronous_commit=off"
    SETTINGS = "-c shared_buffers=4MB -c min_wal_size=2MB -c max_wal_size=4MB"

    @staticmethod
    def programs() -> Path:
        return max(Path("/usr/lib/postgresql").glob("*/bin"))

    def launcher(self) -> str:
        return ""

    def server(self) -> str:
        run = f"setpriv --reuid postgres --regid postgres --clear-groups {self.programs()}"
        # Copying is much faster than initdb's many small writes.
        return f"""[ -e pg ] || {{ {run}/initdb -D /run/pg --data-checksums --wal-segsize 1
                echo 'host all all all trust' >>/run/pg/pg_hba.conf
                cp -a /run/pg .; polyfs sync .; }}
            rm -f pg/postmaster.pid
            {self.launcher()} {run}/postgres -D pg -h 0.0.0.0 -k /run {self.SETTINGS}"""

    def client(self) -> str:
        flags = f"-qAtX -v ON_ERROR_STOP=1 -U postgres -h {self.address}"
        return f"{self.programs()}/psql {flags}"

    def probe(self) -> str:
        return f"{self.client()} -c 'create table if not exists t (k int primary key, v text)'"

    def connect(self) -> AbstractContextManager[Put]:
        return session(self.client(), "insert into t values ({}, '{}');\nselect 'OK';")

    def rows(self) -> dict[int, str]:
        return pairs(sh(f"{self.client()} -F ' ' -c 'select k, v from t'"))

    def check(self) -> None:
        flags = f"--install-missing --heapallindexed -U postgres -h {self.address}"
        sh(f"{self.programs()}/pg_amcheck {flags} -t t postgres")


class ContainedPostgres(Postgres):
    """The first process of a PID namespace below that of its mount."""

    def launcher(self) -> str:
        return "unshare --pid --fork --mount-proc"


class Sqlite(Engine):
    """In WAL mode, with a process for each client."""

    SYNCED = "full"
    UNSYNCED = "off"

    def server(self) -> str:
        return f"python3 {Path(__file__).resolve().with_name('sqlite_server.py')}"

    def probe(self) -> str:
        return f": </dev/tcp/{self.address}/{PORT}"

    @contextlib.contextmanager
    def statements(self) -> Iterator[Callable[[str], str]]:
        with (
            socket.create_connection((self.address, PORT)) as connection,
            connection.makefile("r") as responses,
        ):

            def execute(statement: str) -> str:
                connection.sendall(f"{statement}\n".encode())
                return responses.readline()

            yield execute

    @contextlib.contextmanager
    def connect(self) -> Iterator[Put]:
        with self.statements() as execute:
            yield lambda k, v: execute(f"insert into t values ({k}, '{v}')") == "\n"

    def rows(self) -> dict[int, str]:
        with self.statements() as execute:
            return pairs(execute("select k, v from t"))

    def check(self) -> None:
        with self.statements() as execute:
            assert execute("pragma integrity_check") == "ok\n"


class Valkey(Engine):
    SYNCED = "--appendonly yes --appendfsync always"
    UNSYNCED = "--appendonly yes --appendfsync no"
    BIN = f"{CACHE}/valkey-server/bin"

    def server(self) -> str:
        return (
            f"{self.BIN}/valkey-server --protected-mode no"
            " --auto-aof-rewrite-min-size 256kb --auto-aof-rewrite-percentage 10"
        )

    def client(self) -> str:
        return f"{self.BIN}/valkey-cli -e -h {self.address}"

    def probe(self) -> str:
        return f"{self.client()} hlen t"

    def connect(self) -> AbstractContextManager[Put]:
        return session(self.client(), "hmset t {} {}")

    def rows(self) -> dict[int, str]:
        return pairs(sh(f"{self.client()} hgetall t"))

    def check(self) -> None:
        # A rewrite would replace the files during the check.
        growth = f"{self.client()} config set auto-aof-rewrite-percentage"
        info = f"{self.client()} info persistence"
        sh(f"{growth} 0")
        until("no rewrite runs", lambda: "aof_rewrite_in_progress:0" in sh(info))
        # Given the manifest, valkey-check-aof 9.1 rejects every base file, on any filesystem.
        directory = Path(self.data, "appendonlydir")
        for line in (directory / "appendonly.aof.manifest").read_text().splitlines():
            file = directory / line.split()[1]
            sh(f"{self.BIN}/valkey-check-{file.suffix[1:]} {file}")
        sh(f"{growth} 10")


class Etcd(Engine):
    SYNCED = ""
    UNSYNCED = "--unsafe-no-fsync"
    BIN = f"{CACHE}/etcd-server/usr/bin"

    def server(self) -> str:
        url = f"http://{self.address}:2379"
        return (
            f"{self.BIN}/etcd --data-dir etcd --snapshot-count 300"
            f" --listen-client-urls {url} --advertise-client-urls {url}"
        )

    def client(self) -> str:
        return (
            f"{self.BIN}/etcdctl --command-timeout 2m --endpoints {self.address}:2379"
        )

    def probe(self) -> str:
        return f"{self.client()} --command-timeout 2s get 0"

    @contextlib.contextmanager
    def connect(self) -> Iterator[Put]:
        def encode(item: object) -> str:
            return base64.b64encode(str(item).encode()).decode()

        def put(key: int, value: str) -> bool:
            body = json.dumps({"key": encode(key), "value": encode(value)})
            server.request("POST", "/v3/kv/put", body)
            response = server.getresponse()
            response.read()
            return response.status == http.client.OK

        with contextlib.closing(
            http.client.HTTPConnection(self.address, 2379)
        ) as server:
            yield put

    def rows(self) -> dict[int, str]:
        return pairs(sh(f"{self.client()} get --prefix ''"))

    def check(self) -> None:
        """A snapshot is a copy of the database's pages, and `status` runs bbolt's check."""
        sh(f"{self.client()} snapshot save copy; {self.client()} snapshot status copy")


ENGINES: dict[str, type[Engine]] = {"mariadb": MariaDb, "valkey": Valkey, "etcd": Etcd}

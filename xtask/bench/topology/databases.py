"""PostgreSQL and MariaDB with eight clients, and more data than their buffers hold.

Each database is built once on the local disk, and copied to every filesystem. The servers count the transactions, so a
measurement can last exactly as long as a copy.
"""

import contextlib
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from ..commands import Failure, Word, run, wait_until
from ..workloads.postgres import Postgres
from .account import Account
from .cluster import Cluster, Figures
from .copies import copy
from .profile import Profile

CLIENTS = 8
# Returns the number of transactions so far. It fails if a client has exited.
Counter = Callable[[], int]


class Program:
    """A background process with pipes, which appends its errors to `log`."""

    def __init__(self, log: Path, command: list[Word]) -> None:
        self.log = log
        with log.open("a") as errors:
            words = [str(word) for word in command]
            self.process = subprocess.Popen(words, cwd="/", stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def check(self) -> None:
        if self.process.poll() is not None:
            output, _ = self.process.communicate()
            raise Failure(f"{self.log.stem} exited with {self.process.returncode}: {(self.log.read_text() + output)[-400:]}")

    def send(self, line: str) -> None:
        print(line, file=self.process.stdin, flush=True)

    def count(self, query: str, *others: "Program") -> int:
        """The last column of a query's single row, provided that the others still run."""
        assert self.process.stdout
        self.send(query)
        row = self.process.stdout.readline()
        for program in (self, *others):
            program.check()
        return int(row.split()[-1])


def build_postgres(data: Path, runtime: Path, profile: Profile) -> None:
    server = Postgres(data, runtime)
    run(*server.initdb(), "--no-sync")
    # Loading leaves recycled WAL segments, as a server in its steady state has.
    with server.running("-c fsync=off"):
        run(*server.pgbench("-q", "-i", "-s", profile.pg_scale))
        # Two thirds of the files to copy belong to these.
        for name in ("template0", "template1"):
            run(*server.psql("-c", f"alter database {name} is_template false", "-c", f"drop database {name}"))


@contextlib.contextmanager
def load_postgres(data: Path, runtime: Path, profile: Profile) -> Iterator[Counter]:
    server = Postgres(data, runtime)
    with (
        server.running(f"-c shared_buffers={profile.buffers_mib}MB -c autovacuum=off"),
        Program(runtime / "psql.log", server.psql()) as session,
        Program(runtime / "checkpoints.log", server.psql("-o", "/dev/null")) as checkpoints,
        Program(runtime / "pgbench.log", server.pgbench("-n", "-M", "prepared", "-c", CLIENTS, "-T", profile.timeout_s)) as clients,
    ):
        checkpoints.send(rf"checkpoint \watch {profile.checkpoint_s}")
        yield lambda: session.count("select pg_snapshot_xmax(pg_current_snapshot());", clients, checkpoints)
        # pgbench continues after one of its clients has failed.
        if errors := clients.log.read_text() + checkpoints.log.read_text():
            raise Failure(f"PostgreSQL's clients failed: {errors[-400:]}")


@dataclass(frozen=True)
class MariaDb:
    data: Path
    runtime: Path
    profile: Profile

    def options(self) -> list[Word]:
        return ["--no-defaults", "--user=root", f"--datadir={self.data}"]

    def client(self, *words: Word) -> list[Word]:
        return ["mariadb", "--no-defaults", f"--socket={self.runtime}/socket", "--skip-column-names", "--unbuffered", *words]

    def sysbench(self, *words: Word) -> list[Word]:
        server = ["--db-driver=mysql", f"--mysql-socket={self.runtime}/socket", "--mysql-user=root"]
        return ["sysbench", "oltp_read_write", *server, f"--table-size={self.profile.mariadb_rows}", *words]

    @contextlib.contextmanager
    def running(self, *options: Word) -> Iterator[None]:
        # Without system tables there are few files to copy. Only root can reach the socket.
        access = ["--skip-networking", "--skip-grant-tables", f"--socket={self.runtime}/socket"]
        with Program(self.runtime / "mariadbd.log", ["mariadbd", *self.options(), *access, *options]) as server:
            wait_until("MariaDB", lambda: server.process.poll() is not None or run(*self.client("-e", "select 1")), pause=0.2)
            server.check()
            yield
            server.check()
            server.process.terminate()
            server.process.wait()


def build_mariadb(data: Path, runtime: Path, profile: Profile) -> None:
    server = MariaDb(data, runtime, profile)
    data.mkdir()
    with server.running("--innodb-flush-log-at-trx-commit=0"):
        run(*server.client("-e", "create database sbtest"))
        run(*server.sysbench("prepare"))


@contextlib.contextmanager
def load_mariadb(data: Path, runtime: Path, profile: Profile) -> Iterator[Counter]:
    server = MariaDb(data, runtime, profile)
    buffers = [f"--innodb-buffer-pool-size={profile.buffers_mib}M", "--innodb-buffer-pool-load-at-startup=0"]
    # The default would keep 24 MiB of so small a pool free.
    buffers.append("--innodb-lru-scan-depth=100")
    with (
        server.running("--innodb-flush-method=O_DIRECT", "--innodb-flush-log-at-trx-commit=1", *buffers),
        Program(runtime / "mariadb.log", server.client()) as session,
        Program(runtime / "sysbench.log", server.sysbench(f"--threads={CLIENTS}", "--time=0", "run")) as clients,
    ):
        yield lambda: session.count("show global status like 'Com_commit';", clients)


def measure_with_account(cluster: Cluster, transactions: Counter) -> Figures:
    """Requests are counted over a longer window, because fetching the metrics takes time, traffic and CPU."""
    requests_before, first = cluster.remote_requests(), transactions()
    account = Account(cluster)
    before, began = transactions(), time.monotonic()
    time.sleep(cluster.profile.load_s)
    count, seconds = transactions() - before, time.monotonic() - began
    if not count:
        return {"tps": 0}
    figures = {"tps": count / seconds} | account.per(count)
    requests_after, last = cluster.remote_requests(), transactions()
    if requests_before is not None and requests_after is not None:
        figures["requests_each"] = (requests_after - requests_before) / (last - first)
    return figures


@dataclass(frozen=True)
class Database:
    """Both functions take the data directory, and a local one for sockets and logs."""

    name: str
    build: Callable[[Path, Path, Profile], None]
    load: Callable[[Path, Path, Profile], contextlib.AbstractContextManager[Counter]]

    def new_runtime(self) -> Path:
        """The sandbox keeps /var/log after a failure."""
        return Path(tempfile.mkdtemp(prefix=f"{self.name}-", dir="/var/log"))

    def install(self, cluster: Cluster, data: Path) -> None:
        template = cluster.scratch / self.name
        if not template.exists():
            partial = template.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            self.build(partial, self.new_runtime(), cluster.profile)
            partial.rename(template)
        run("cp", "--recursive", "--preserve=mode,ownership", "--sparse=never", template, data)

    def measure(self, cluster: Cluster, *, has_copy: bool, has_account: bool = False) -> Figures:
        data, profile = cluster.input(self.name, lambda path: self.install(cluster, path)), cluster.profile
        cluster.filesystem.remount()
        directory, figures = cluster.new_directory(), {}
        with self.load(data, self.new_runtime(), profile) as transactions:
            first = transactions()
            wait_until("the first transactions", lambda: transactions() > first + CLIENTS, limit=30, pause=0.1)
            with cluster.slow_links():
                time.sleep(profile.warm_up_s)
                if has_account:
                    return measure_with_account(cluster, transactions)
                before, began = transactions(), time.monotonic()
                if has_copy:
                    figures = copy(cluster, directory).figures()
                else:
                    time.sleep(profile.load_s)
                return {"tps": (transactions() - before) / (time.monotonic() - began)} | figures


POSTGRES = Database("postgresql", build_postgres, load_postgres)
MARIADB = Database("mariadb", build_mariadb, load_mariadb)

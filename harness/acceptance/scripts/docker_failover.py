"""Fails the host of the PostgreSQL example in three ways, under load: docker_failover.py.

It begins with the example as it is, and then makes its volume exclusive.
Clients keep their connections to the old instance, so any commit that it still
acknowledges is noticed.
"""

import contextlib
import json
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import docker_swarm
from docker_hosts import Host, network
from docker_swarm import (
    BACKGROUND,
    DEPLOY,
    SECRET,
    SERVERS,
    STACK,
    Database,
    await_health,
    form,
    load_servers,
)
from postgres_ledger import Commits
from testkit.checks import passed, timed
from testkit.machines import sh, until
from testkit.processes import frozen

# Reported, not asserted: it depends on the load of the machine.
TAKEOVER_TARGET_SECONDS = 15
FOR_DATABASE = """
version: "3.8"
volumes: {data: {driver: polyfs, driver_opts: {for: database}}}
"""
Fault = Callable[[Host, list[Host]], AbstractContextManager[None]]


def server_at(host: Host) -> str:
    return f"host={host.address} user=postgres connect_timeout=5 keepalives_idle=3"


class Ledger(Commits):
    """Inserts numbered rows at every host that accepts them, and records the commits."""

    def __init__(self, hosts: list[Host], database: Database) -> None:
        sh(database.client("psql -c 'create table ledger (n int primary key)'"))
        super().__init__()
        for host in hosts:
            threading.Thread(target=self.write, args=[host], daemon=True).start()

    def write(self, host: Host) -> None:
        while True:
            self.insert_rows(server_at(host), subprocess.DEVNULL)
            time.sleep(2)

    def await_commits(self, host: Host) -> None:
        start = len(self.commits)
        until(
            f"{host.name} acknowledges commits",
            lambda: sum(it.server == server_at(host) for it in self.commits[start:]) >= 10,
        )

    def verify(self, database: Database) -> None:
        self.compare(lambda: sh(database.client("psql -Atc 'select n from ledger'")))


@contextlib.contextmanager
def partition(host: Host, others: list[Host]) -> Iterator[None]:
    """Frames between the two sides go to an address that nobody has."""
    pairs = [(host, it) for it in others] + [(it, host) for it in others]
    for source, target in pairs:
        entry = f"{target.address} dev eth0 lladdr 02:00:00:77:ff:ff nud permanent"
        sh(f"nsenter -t {source.pid} -n ip neigh replace {entry}")
    yield
    for source, target in pairs:
        sh(f"nsenter -t {source.pid} -n ip neigh del {target.address} dev eth0")


def freeze(host: Host, _others: list[Host]) -> AbstractContextManager[None]:
    return frozen(host.pid)


@contextlib.contextmanager
def power_off(host: Host, _others: list[Host]) -> Iterator[None]:
    canary = host.home / "lib/unsynced"
    canary.write_text("lost")
    host.power_off()
    assert not canary.exists() or not canary.read_text()
    yield
    host.power_on()


def has_postgres(host: Host) -> bool:
    return "postgres:" in host.sh("on_host busybox ps -o args")


def plugin_log(host: Host) -> str:
    return (host.state / "plugin.log").read_text()


def take_over(hosts: list[Host]) -> float:
    """Starts the probe. Returns when a plugin had mounted the volume for it or, on a slow machine, for Swarm's task."""

    def mounts() -> int:
        return sum(plugin_log(it).count("[mount db_data] mounted") for it in hosts)

    earlier, start = mounts(), BACKGROUND.submit(hosts[0].attempt, "docker start probe")
    while True:
        has_ended = start.done()
        if mounts() > earlier:
            return time.monotonic()
        assert not (has_ended and start.result().returncode), start.result()
        time.sleep(0.05)


def survive(
    fault: Fault, hosts: list[Host], database: Database, ledger: Ledger
) -> float:
    """Returns the seconds until another host could mount the volume."""
    name, failed = fault.__name__, database.host
    others = [host for host in hosts if host is not failed]
    # Swarm takes longer than PolyFS to give up on a host, so this container comes first.
    probe = "--name probe --network none --mount source=db_data,target=/data,volume-driver=polyfs"
    others[0].sh(f"docker create {probe} app true")
    run = database.load()
    ledger.await_commits(failed)
    began = time.monotonic()
    with fault(failed, others):
        taken = take_over(others)
        print(f"figure {name}: mounted after {taken - began:.1f} s", flush=True)
        database.find(others)
        print(
            f"figure PostgreSQL up after {time.monotonic() - began:.0f} s", flush=True
        )
        ledger.await_commits(database.host)
    await_health(hosts)
    until("the old instance is gone", lambda: not has_postgres(failed))
    until("its mount has ended", lambda: not failed.processes("--volume=db_data"))
    late = [it for it in ledger.commits if it.server == server_at(failed) and it.sent > taken]
    assert not late, f"the old instance committed after the takeover: {late}"
    database.verify(run)
    ledger.verify(database)
    others[0].sh("docker rm -f probe")
    return taken - began


def migrate(hosts: list[Host]) -> Database:
    def volume() -> dict[str, object]:
        shown = json.loads(hosts[0].sh("polyfs volume show db_data --json"))
        return dict(shown["volume"])

    database = Database(hosts)
    docker_swarm.partition(hosts, database)
    assert not volume()["exclusive"]
    Path("exclusive.yml").write_text(FOR_DATABASE)
    files = '-c "$STACKS/examples/postgres.yml" -c publish.yml -c exclusive.yml'
    hosts[0].sh(f"{DEPLOY} {files} db")
    until("the new file makes the old volume exclusive", lambda: volume()["exclusive"])
    database.find(hosts)
    assert any("made the volume exclusive" in plugin_log(host) for host in hosts)
    hosts[0].sh("polyfs volume set db_data --metadata deferred")
    return database


def failover(hosts: list[Host]) -> None:
    sh(SERVERS)
    form(hosts, "manager")
    for host in hosts:
        load_servers(host)
    hosts[0].sh(f"{SECRET}; {STACK}")
    await_health(hosts)
    database = migrate(hosts)
    ledger, takeovers = Ledger(hosts, database), []
    for fault in power_off, partition, freeze:
        failed = database.host
        takeovers.append(survive(fault, hosts, database, ledger))

    # The last host was fenced while it ran. A new instance there has nothing cached.
    with timed("move back"):
        constraint = f"--constraint-add node.hostname=={failed.name}"
        hosts[0].sh(f"docker service update -d {constraint} db_postgres")
        database.find([failed])
    ledger.await_commits(failed)
    ledger.verify(database)
    sh(database.client("pg_amcheck --heapallindexed --parent-check"))
    passed("the returning host mounts the volume again, and pg_amcheck is clean")
    target = f"target {TAKEOVER_TARGET_SECONDS} s"
    print(f"figure slowest mount {max(takeovers):.1f} s ({target})", flush=True)


if __name__ == "__main__":
    with network(3, has_disks=True) as all_hosts:
        failover(all_hosts)

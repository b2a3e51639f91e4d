"""Runs four databases on Swarm, on volumes without options, through faults: docker_defaults.py.

POLYFS_SCENARIOS selects the scenarios, with commas. Clients keep their connections to the old
instances, so any commit that one still acknowledges is noticed. After each scenario the
databases are killed, because an instance would hide overwritten files behind its cache.
"""

import contextlib
import functools
import itertools
import json
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from docker_failover import Fault, freeze, partition, power_off
from docker_hosts import Host, network
from docker_swarm import DEPLOY, POSTGRES, SECRET, STACK, await_health, form
from takeover_engines import CACHE, Engine, MariaDb, Postgres, Put, Sqlite, Valkey
from testkit.checks import passed
from testkit.machines import WORK, attempt, sh, until

LIMIT = 600
ROWS = 10
SCRIPTS = Path(__file__).resolve().parent
# The image has only links. The programs are this machine's.
IMAGE = f"""
mkdir -p usr base/{{etc,run,tmp}}; mount --bind /usr usr
cd base; chmod 1777 run tmp
for name in bin lib lib64 sbin; do ln -s usr/$name $name; done
cp -a /etc/{{alternatives,ld.so.cache}} etc
printf '%s::/:/bin/sh\\n' root:x:0:0 postgres:x:999:999 >etc/passwd
cp {SCRIPTS}/sqlite_server.py .
install /dev/stdin docker-entrypoint.sh <<'END'
#!/bin/sh -e
while [ -e /gate/closed ]; do sleep 0.1; done
cd /data
[ "$1" = postgres ] || exec "$@"
run="setpriv --reuid 999 --regid 999 --clear-groups {POSTGRES}"
if [ ! -e $PGDATA ]; then
    $run/initdb -D /tmp/new --data-checksums --wal-segsize 1
    echo 'host all all all trust' >>/tmp/new/pg_hba.conf
    # The templates have two thirds of the files.
    rm -rf new /tmp/new/base/[14]; cp -a /tmp/new .; mv new $PGDATA
fi
exec $run/postgres -h 0.0.0.0 -k /run {Postgres.SETTINGS}
END
tar cf ../base.tar .
"""
BINDS = [f"{WORK}/usr:/usr:ro", f"{CACHE}:{CACHE}:ro", f"{WORK}/gate:/gate:ro"]
CREATE = "docker service create -d --no-resolve-image --stop-grace-period 1s"
# Exits on the first failed call.
APPEND = (
    "sh -ec 'while :; do date >>/data/$HOSTNAME; sync /data/$HOSTNAME; sleep 1; done'"
)


class Redis(Valkey):
    """With the default configuration, it saves only on request and at its exit."""

    def server(self) -> str:
        return f"{self.BIN}/valkey-server --protected-mode no"

    @contextlib.contextmanager
    def connect(self) -> Iterator[Put]:
        with (
            socket.create_connection((self.address, 6379)) as connection,
            connection.makefile("r") as responses,
        ):

            def put(key: int, value: str) -> bool:
                connection.sendall(f"hmset t {key} {value}\r\nsave\r\n".encode())
                return [responses.readline(), responses.readline()] == ["+OK\n"] * 2

            yield put

    def check(self) -> None:
        """It has verified the checksum of its dump at its start."""


class Database:
    """A service, and a client for each host that may run it."""

    def __init__(self, name: str, kind: type[Engine], port: int, command: str) -> None:
        self.name, self.kind, self.port, self.command = name, kind, port, command
        self.keys, self.is_loaded = itertools.count(), threading.Event()
        self.acknowledged: dict[int, Host] = {}

    def service(self) -> dict[str, object]:
        return {
            "image": self.name,
            "command": self.command.split(),
            "stop_signal": "SIGINT" if self.kind is Postgres else "SIGTERM",
            "ports": [{"target": self.port, "published": self.port, "mode": "host"}],
            "volumes": [f"{self.name}:/data", *BINDS],
            "deploy": {
                "endpoint_mode": "dnsrr",
                "placement": {"constraints": ["node.labels.db==yes"]},
            },
        }

    def engine(self, host: Host) -> Engine:
        return self.kind(host.address, "")

    def container(self, host: Host) -> str:
        return host.poll(f"docker ps -q -f name=db_{self.name}")

    def responds(self, host: Host) -> bool:
        return attempt(self.engine(host).probe()).returncode == 0

    def write(self, host: Host) -> None:
        while self.is_loaded.wait():
            with contextlib.suppress(OSError), self.engine(host).connect() as put:
                while self.is_loaded.wait() and put(key := next(self.keys), f"v{key}"):
                    self.acknowledged[key] = host
                    time.sleep(0.3)
            time.sleep(2)

    def count(self, host: Host) -> int:
        return list(self.acknowledged.values()).count(host)

    def verify(self, host: Host) -> None:
        wanted, rows = list(self.acknowledged), self.engine(host).rows()
        lost = [key for key in wanted if rows.get(key) != f"v{key}"]
        assert not lost, f"{self.name} lost {len(lost)} of {len(wanted)} commits"
        self.engine(host).check()
        passed(f"{self.name} has all {len(wanted)} commits, and is intact")


DATABASES = [
    Database("postgres", Postgres, 5432, "postgres"),
    Database(
        "mariadb", MariaDb, 3306, MariaDb("", "").server().replace("$PWD", "/data")
    ),
    Database("redis", Redis, 6379, Redis("", "").server()),
    Database("sqlite", Sqlite, 5433, "python3 /sqlite_server.py full"),
]


class Site:
    """Three managers. The databases run together on one of the last two."""

    def __init__(self, hosts: list[Host]) -> None:
        self.hosts, self.manager = hosts, hosts[0]
        self.active, self.spare = hosts[1:]
        form(hosts, "manager")
        settings = (
            """-c 'ENTRYPOINT ["/docker-entrypoint.sh"]' -c 'ENV PGDATA=/data/pg'"""
        )
        for host, database in itertools.product(hosts, DATABASES):
            host.sh(f"docker import {settings} base.tar {database.name}")
            host.sync()
        self.manager.sh(f"{SECRET}; {STACK}")
        await_health(hosts)
        stack = {
            "version": "3.8",
            "services": {it.name: it.service() for it in DATABASES},
            "volumes": {it.name: {"driver": "polyfs"} for it in DATABASES},
        }
        Path("db.yml").write_text(json.dumps(stack))
        self.on_one_host(f"{DEPLOY} -c db.yml db")
        for host, database in itertools.product(hosts[1:], DATABASES):
            threading.Thread(target=database.write, args=[host], daemon=True).start()

    def containers(self, host: Host) -> list[str]:
        return [it.container(host) for it in DATABASES]

    def await_service(self, host: Host) -> None:
        for it in DATABASES:
            what = f"{it.name} is up on {host.name}"
            until(what, functools.partial(it.responds, host), limit=LIMIT)

    def on_one_host(self, script: str) -> None:
        """Runs a script after which Swarm replaces all tasks on the active host."""
        label, old = "docker node update --label-add db", self.containers(self.active)
        self.manager.sh(f"{label}=no {self.spare.name}; {label}=yes {self.active.name}")
        self.manager.sh(script)

        def are_new() -> bool:
            return all(it and it not in old for it in self.containers(self.active))

        until("all tasks are new", are_new, limit=LIMIT)
        self.await_service(self.active)
        self.manager.sh(f"{label}=yes {self.spare.name}")

    def commit(self, host: Host) -> None:
        """Starts the load, and waits for some commits on `host`."""
        wanted = {it: it.count(host) + ROWS for it in DATABASES}
        for it in DATABASES:
            it.is_loaded.set()
        until(
            f"all databases commit on {host.name}",
            lambda: all(it.count(host) >= count for it, count in wanted.items()),
            limit=LIMIT,
        )

    def rest(self) -> None:
        for it in DATABASES:
            it.is_loaded.clear()
        time.sleep(3)

    def verify(self) -> None:
        self.rest()
        victims = " ".join(self.containers(self.active))
        kill = f"DOCKER_HOST=unix:///proc/{self.active.pid}/root/run/docker.sock"
        self.on_one_host(f"{kill} docker kill {victims}")
        for it in DATABASES:
            it.verify(self.active)


def replace(
    site: Site, fault: Fault, seconds: int, heals_first: bool, is_idle: bool = False
) -> None:
    """The fault lasts at least `seconds`, and until Swarm has started the successors."""
    old, new = site.active, site.spare
    old.sh("docker run -d --name neighbour -v db_redis:/data app sleep 1d")
    site.commit(old)
    if is_idle:
        site.rest()
    gate, end = Path("gate/closed"), time.monotonic() + seconds
    gate.touch()
    with fault(old, [site.manager, new]):
        until("the successors have started", lambda: all(site.containers(new)), limit=LIMIT)
        time.sleep(1)
        counts = [it.count(old) for it in DATABASES]
        if not heals_first:
            gate.unlink()
            site.await_service(new)
            site.commit(new)
            site.rest()
        time.sleep(max(0, end - time.monotonic()))
    gate.unlink(missing_ok=True)
    site.active, site.spare = new, old
    await_health(site.hosts)
    until("the old tasks are gone", lambda: not any(site.containers(old)), limit=LIMIT)
    if heals_first:
        site.await_service(new)
        site.commit(new)
    site.verify()
    assert counts == [it.count(old) for it in DATABASES], "a replaced task committed"
    if fault is not power_off:
        old.sh("docker exec neighbour sh -ec 'date >/data/note; sync /data/note'")
        passed("the container beside the replaced task still writes")
    old.sh("docker rm -f neighbour")


def wait_out(site: Site, fault: Fault, seconds: int) -> None:
    """Nothing replaces the tasks, so they must go on."""
    site.commit(site.active)
    before = site.containers(site.active)
    with fault(site.active, [site.manager, site.spare]):
        time.sleep(seconds)
    site.commit(site.active)
    await_health(site.hosts)
    assert site.containers(site.active) == before, "a task was restarted"
    site.verify()


@contextlib.contextmanager
def outage(host: Host, others: list[Host]) -> Iterator[None]:
    for it in host, *others:
        it.kill("polyfs", "node", how=signal.SIGSTOP)
    yield
    for it in host, *others:
        it.kill("polyfs", "node", how=signal.SIGCONT)


@contextlib.contextmanager
def blocked(ports: str, host: Host) -> Iterator[None]:
    rules = [
        f"{chain} -p tcp -m multiport --ports {ports} -j DROP"
        for chain in ("INPUT -i eth0", "OUTPUT -o eth0")
    ]
    host.sh("\n".join(f"on_host iptables -I {rule}" for rule in rules))
    yield
    host.sh("\n".join(f"on_host iptables -D {rule}" for rule in rules))


def swarm_partition(
    host: Host, _: list[Host]
) -> contextlib.AbstractContextManager[None]:
    """The host still reaches PolyFS."""
    return blocked("2377", host)


def storage_partition(
    host: Host, _: list[Host]
) -> contextlib.AbstractContextManager[None]:
    """The host still reaches Swarm."""
    return blocked("7790,7791", host)


def redeploy(site: Site) -> None:
    updates = [f"docker service update -d --force db_{it.name}" for it in DATABASES]
    # The removal returns while the tasks are still stopping.
    again = f"docker service rm $(docker stack services -q db); {DEPLOY} -c db.yml db"
    for script in "\n".join(updates), again:
        site.commit(site.active)
        site.on_one_host(script)
    site.commit(site.active)
    site.verify()


def share(site: Site) -> None:
    """A scaled service, a sidecar and a plain container write through an update that starts first."""
    manager = site.manager
    mount = "--mount source=web,target=/data,volume-driver=polyfs"

    def tasks() -> list[str]:
        states = "{{.CurrentState}} {{.Error}}"
        return manager.poll(
            f"docker service ps --format '{states}' web side"
        ).splitlines()

    def count(state: str) -> int:
        return sum(it.startswith(state) for it in tasks())

    # A new task counts as running, and the old one is stopped, only when both have written.
    health = "--health-interval 1s --health-start-period 10m --health-cmd 'sleep 5; test -s /data/$HOSTNAME'"
    order = "--update-order start-first --update-parallelism 0"
    manager.sh(f"""{CREATE} --name web --replicas 3 {order} {health} {mount} app {APPEND}
        {CREATE} --name side {mount} app {APPEND}""")
    until("a scaled service and its sidecar run", lambda: count("Running") == 4, limit=LIMIT)
    manager.sh(f"docker run -d --name plain -v web:/data app {APPEND}")
    manager.sh("docker service update -d --force web")
    until("the update ends", lambda: count("Shutdown") + count("Failed") >= 3, limit=LIMIT)
    assert (count("Running"), count("Failed")) == (4, 0), tasks()
    assert manager.sh("docker ps -q -f name=plain")
    for host in site.hosts:
        assert "[mount web] fenced" not in (host.state / "plugin.log").read_text()
    manager.sh("docker rm -f plain; docker service rm web side")
    passed("no container that shares a volume was fenced")


def second_postgres(site: Site) -> None:
    site.commit(site.active)
    holder = site.active.sh("docker ps --format '{{.Names}}' -f name=db_postgres")
    reason = f"in use by container {holder} on {site.active.name}"
    binds = " ".join(f"-v {it}" for it in BINDS)
    for host in site.active, site.spare:
        run = f"docker run --rm {binds} -v db_postgres:/data"
        host.refuses(f"{run} postgres postgres", reason)
        host.sh(f"{run}:ro postgres test -s pg/postmaster.pid")
        host.sh("docker run --rm -v db_postgres:/data app test -s /data/pg/PG_VERSION")
    errors = "docker service ps --no-trunc db_postgres"
    site.manager.sh("docker service scale -d db_postgres=2")
    until("a second task is refused", lambda: reason in site.manager.poll(errors))
    site.commit(site.active)
    site.manager.sh("docker service scale -d db_postgres=1")
    wanted = f"{errors} -q -f desired-state=ready -f desired-state=running"
    until("one task is left", lambda: len(site.manager.poll(wanted).split()) == 1)
    site.verify()


SCENARIOS: dict[str, Callable[[Site], None]] = {
    "idle-partition": lambda it: replace(it, partition, 0, False, is_idle=True),
    "partition-5s": lambda it: wait_out(it, partition, 5),
    "partition-heals-first": lambda it: replace(it, partition, 0, True),
    "partition-1min": lambda it: replace(it, partition, 60, False),
    "partition-5min-heals-first": lambda it: replace(it, partition, 300, True),
    "partition-5min": lambda it: replace(it, partition, 300, False),
    "swarm-partition": lambda it: replace(it, swarm_partition, 0, False),
    "storage-partition": lambda it: wait_out(it, storage_partition, 45),
    "pause-5s": lambda it: wait_out(it, freeze, 5),
    "pause": lambda it: replace(it, freeze, 0, False),
    "power-cut": lambda it: replace(it, power_off, 0, False),
    "outage": lambda it: wait_out(it, outage, 45),
    "redeploy": redeploy,
    "sharing": share,
    "second-postgres": second_postgres,
}


if __name__ == "__main__":
    names = os.environ.get("POLYFS_SCENARIOS", ",".join(SCENARIOS)).split(",")
    assert set(names) <= set(SCENARIOS), f"the scenarios are {', '.join(SCENARIOS)}"
    Path("gate").mkdir()
    sh(IMAGE)
    with network(3, has_disks="power-cut" in names) as all_hosts:
        the_site = Site(all_hosts)
        for name in names:
            SCENARIOS[name](the_site)
            passed(f"scenario {name}")

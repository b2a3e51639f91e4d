"""Databases under load outlive outages: database_outages.py ENGINE,...:FAULT,... BINARY.

It runs like takeover.py. Each database has a host and a volume of its own, and all meet each
fault together. At the end their hosts are killed, and new ones must find every commit.
"""

import contextlib
import signal
import sys
from functools import partial

from database_load import Load, wait_out
from takeover import Host, start_cluster, start_node
from takeover_engines import ContainedPostgres, Engine, MariaDb, Postgres, Sqlite
from testkit.commands import Process, logs_on_failure
from testkit.machines import attempt, sh
from testkit.processes import frozen

ENGINES: dict[str, type[Engine]] = {
    "postgres": Postgres,
    "contained": ContainedPostgres,
    "mariadb": MariaDb,
    "sqlite": Sqlite,
}


class Site:
    def __init__(self, nodes: list[Process], names: list[str]) -> None:
        self.nodes, self.hosts = nodes, {}
        for name in names:
            sh(f"polyfs volume create {name} --for database")
            self.hosts[name] = Host(ENGINES[name], ENGINES[name].SYNCED, name)
        self.loads = [Load(name, host.engine) for name, host in self.hosts.items()]

    def hang_quorum(self, seconds: int) -> None:
        for node in self.nodes[1:]:
            node.send_signal(signal.SIGSTOP)
        wait_out(seconds, self.loads)
        for node in self.nodes[1:]:
            node.send_signal(signal.SIGCONT)

    def restart(self, count: int, how: int, seconds: int) -> None:
        for node in self.nodes[:count]:
            node.send_signal(how)
        for node in self.nodes[:count]:
            node.wait()
        wait_out(seconds, self.loads)
        self.nodes[:count] = [start_node(number + 1) for number in range(count)]

    def pause_hosts(self, seconds: int) -> None:
        with contextlib.ExitStack() as stack:
            for host in self.hosts.values():
                stack.enter_context(frozen(host.pid))
            wait_out(seconds, self.loads)

    def await_commits(self, when: str) -> None:
        for load in self.loads:
            load.await_commits(when)

    def verify(self) -> None:
        for load, host in zip(self.loads, self.hosts.values()):
            load.stop()
            host.kill()
        for load, name in zip(self.loads, self.hosts):
            load.ledger.verify(Host(ENGINES[name], ENGINES[name].SYNCED, name).engine)


FAULTS = {
    "12s": partial(Site.hang_quorum, seconds=12),
    "45s": partial(Site.restart, count=2, how=signal.SIGKILL, seconds=45),
    "5min": partial(Site.hang_quorum, seconds=300),
    "pause": partial(Site.pause_hosts, seconds=60),
    "restart": partial(Site.restart, count=3, how=signal.SIGTERM, seconds=4),
}


def main() -> None:
    engines, faults = (it.split(",") for it in sys.argv[1].split(":"))
    site = Site(start_cluster(sys.argv[2]), engines)
    site.await_commits("at first")
    for fault in faults:
        FAULTS[fault](site)
        site.await_commits(f"after the fault {fault}")
    # PostgreSQL replaces a crashed background process without closing a connection.
    # MariaDB runs without its system tables here, and says so when it starts.
    search = "grep -E 'PANIC|ERROR|panicked' host*.log | grep -vF \"'mysql.servers'\""
    errors = attempt(search).stdout
    assert not errors, errors
    site.verify()
    sh("polyfs fsck")


if __name__ == "__main__":
    with logs_on_failure("host*.log", 6):
        main()

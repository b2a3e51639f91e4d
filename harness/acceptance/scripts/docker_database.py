"""PostgreSQL in a container outlives outages, on one engine: docker_database.py."""

import signal

from database_load import Load, wait_out
from docker_hosts import Host, network
from docker_single import CREATE, install
from docker_swarm import SERVERS, load_servers
from takeover_engines import Postgres
from testkit.machines import attempt, sh, until
from testkit.processes import frozen

RUN = """docker run -d --name db --network host -v db:/var/lib/postgresql/data
    -e PGDATA=/var/lib/postgresql/data/pgdata -e POSTGRES_PASSWORD_FILE=/etc/group postgres:17"""


def main(host: Host) -> None:
    sh(SERVERS)
    install(host)
    load_servers(host)
    host.sh(f"{CREATE} -o for=database db; {' '.join(RUN.split())}")
    engine = Postgres(host.address, "")

    def await_server() -> None:
        until("PostgreSQL is up", lambda: attempt(engine.probe()).returncode == 0)

    await_server()
    load = Load("postgres", engine)
    load.await_commits("at first")
    for seconds in 12, 45:
        host.kill("polyfs", "node", how=signal.SIGSTOP)
        wait_out(seconds, [load])
        host.kill("polyfs", "node", how=signal.SIGCONT)
        load.await_commits(f"after an outage of {seconds} s")
    with frozen(host.pid):
        wait_out(60, [load])
    load.await_commits("after a pause of its machine")
    host.kill("polyfs", "node")
    load.await_commits("after a restart of the node")
    load.stop()
    log = host.sh("docker logs db 2>&1")
    assert "PANIC" not in log and "ERROR" not in log, log
    host.sh("docker restart -t 0 db")
    await_server()
    load.ledger.verify(engine)


if __name__ == "__main__":
    with network(1, "--bridge none --iptables=false") as (only,):
        main(only)

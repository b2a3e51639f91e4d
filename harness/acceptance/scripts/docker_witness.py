"""Runs the PostgreSQL example on two servers and a witness, whose role comes from a node label: docker_witness.py."""

from docker_failover import Ledger, power_off
from docker_hosts import Host, network
from docker_operate import AGENT_LOG, as_user, documented
from docker_swarm import (
    SECRET,
    SERVERS,
    STACK,
    Database,
    await_health,
    form,
    join,
    load_servers,
)
from testkit.checks import passed
from testkit.commands import output
from testkit.machines import sh, until


def await_roles(hosts: list[Host], witness: Host | None) -> None:
    def roles() -> dict[str, bool]:
        return {it["host"]: it["witness"] for it in hosts[0].status().get("nodes", [])}

    wanted = {it.name: it is witness for it in hosts}
    until(f"the witnesses are {wanted}", lambda: roles() == wanted)
    await_health(hosts)


def await_service(hosts: list[Host], database: Database, ledger: Ledger) -> None:
    """PostgreSQL commits on one of these hosts, and has every earlier commit."""
    database.find(hosts)
    ledger.await_commits(database.host)
    ledger.verify(database)


def power_off_in_turn(hosts: list[Host], witness: Host, database: Database, ledger: Ledger) -> None:
    for host in hosts:
        others = [it for it in hosts if it is not host]
        with power_off(host, others):
            await_service(others, database, ledger)
            if host is not witness:
                until("status names the sole copy", lambda: "sole_copy" in witness.status().get("codes", []))
        await_health(hosts)
        passed(f"{host.name} was powered off")


def refuse_label(hosts: list[Host], server: Host) -> None:
    server.sh(f"docker node update --label-add polyfs.role=mounts {server.name}")
    until("a label that costs redundancy is refused", lambda: "would cost redundancy" in server.poll(AGENT_LOG))
    assert not server.processes("node", "--copy-only")
    server.sh(f"docker node update --label-rm polyfs.role {server.name}")
    await_health(hosts)


def replace(old: Host, new: Host, manager: Host) -> None:
    old.power_off()
    new.power_on()
    new.load_images()
    load_servers(new)
    until("the dead manager is demoted", lambda: manager.poll(f"docker node demote {old.name}"))
    join(new, manager, "manager")
    until("the new host has joined", new.agent_is_healthy)
    output(as_user(manager, documented("Adding and removing hosts", 1).replace("host3", old.name)))


def main(first: Host, second: Host, witness: Host, spare: Host) -> None:
    hosts = [first, second, witness]
    sh(SERVERS)
    form(hosts, "manager")
    for host in hosts:
        load_servers(host)
    first.sh(f"docker node update --label-add polyfs.role=witness {witness.name}; {SECRET}; {STACK}")
    await_roles(hosts, witness)
    database = Database(hosts)
    ledger = Ledger([*hosts, spare], database)
    ledger.await_commits(database.host)
    refuse_label(hosts, first)
    power_off_in_turn(hosts, witness, database, ledger)

    replace(second, spare, first)
    hosts = [first, spare, witness]
    await_roles(hosts, witness)
    with power_off(first, hosts[1:]):
        await_service(hosts[1:], database, ledger)
    await_health(hosts)
    passed("the new server has everything")

    first.sh(f"docker node update --label-rm polyfs.role {witness.name}")
    await_roles(hosts, None)
    await_service(hosts, database, ledger)
    sh(database.client("pg_amcheck --install-missing --heapallindexed"))
    first.sh("polyfs scrub")
    passed("without its label the witness stores data, and pg_amcheck and scrub are clean")


if __name__ == "__main__":
    with network(4, has_disks=True) as all_hosts:
        main(*all_hosts)

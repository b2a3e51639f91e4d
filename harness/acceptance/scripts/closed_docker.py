"""Compose and Swarm are closed with their default settings: closed_docker.py CASE."""

from docker_hosts import Host, network
from docker_single import COMPOSE, CREATE
from docker_swarm import SECRET, STACK, form
from strangers import PRIVATE, check_closed
from testkit.machines import sh, until


def check(what: str, host: Host) -> None:
    until(f"{what} is installed", host.agent_is_healthy)
    write = f"sh -ec 'umask 077; echo {PRIVATE} >/d/{PRIVATE}; sync /d/{PRIVATE}'"
    host.sh(
        f"{CREATE} {PRIVATE}; docker run --network none -v {PRIVATE}:/d app {write}"
    )
    check_closed(what, host.pid, host.address)
    host.power_off()


if __name__ == "__main__":
    sh("tar xOf polyfs.tar layer.tar | tar xO ./bin/polyfs >polyfs; chmod 755 polyfs")
    with network(2) as [single, manager]:
        single.power_on()
        single.load_images()
        single.sh(f"{COMPOSE} up -d")
        check("Compose", single)
        form([manager], "manager")
        manager.sh(f"{SECRET}; {STACK}")
        check("Swarm", manager)

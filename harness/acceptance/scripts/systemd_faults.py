"""The faults of the test on systemd hosts. Each gets the hosts in a random order."""

import contextlib
import time
from collections.abc import Callable, Iterator
from random import Random

from systemd_checks import ACKS, check_local_disks
from systemd_hosts import LIMIT_SECONDS, SHARE, SystemdHost
from systemd_site import DOCUMENTS, SERVICES, deploy_app, documented
from testkit.machines import until

Hosts = list[SystemdHost]
OPERATIONS = "docker.md"


def log(event: str) -> None:
    """Prints the time as the hosts' journals do."""
    print(time.strftime("%T", time.gmtime()), event, flush=True)


@contextlib.contextmanager
def writers_are(state: str) -> Iterator[None]:
    (SHARE / state).touch()
    yield
    (SHARE / state).unlink()


def power_off(hosts: Hosts, rng: Random) -> None:
    for host in hosts:
        log(f"{host.name} loses power")
        host.power_off()
        time.sleep(rng.choice([0, 0, 3, 20]))


def power_on(hosts: Hosts, rng: Random) -> None:
    for host in rng.sample(hosts, len(hosts)):
        time.sleep(rng.choice([0, 0, 3, 20]))
        log(f"{host.name} boots")
        host.power_on()


def reboot(hosts: Hosts, rng: Random) -> None:
    """Each program closes a large file as it stops, and does not sync it."""
    before = set(ACKS.glob("*.closed"))
    with writers_are("closing"):
        hosts[0].shut_down()
    closed = set(ACKS.glob("*.closed")) - before
    assert closed, "no program could write a file during the shutdown"
    log(f"closed a file: {sorted(it.name.rsplit('.', 2)[0] for it in closed)}")
    power_on(hosts[:1], rng)


def power_cut(hosts: Hosts, rng: Random) -> None:
    victims = hosts[: rng.randint(1, len(hosts))]
    power_off(victims, rng)
    power_on(victims, rng)
    if rng.random() < 0.5:  # Again, while the host starts.
        time.sleep(rng.uniform(2, 30))
        power_off(hosts[:1], rng)
        power_on(hosts[:1], rng)


def late_cluster(hosts: Hosts, rng: Random) -> None:
    """One host waits for the others longer than Docker and systemd wait for a mount."""
    power_off(rng.sample(hosts, len(hosts)), rng)
    power_on(hosts[:1], rng)
    for _ in range(rng.randint(18, 30)):
        time.sleep(10)
        check_local_disks()
    power_on(hosts[1:], rng)


def engine_restart(hosts: Hosts, _: Random) -> None:
    hosts[0].sh("systemctl restart docker")


def engine_crash(hosts: Hosts, _: Random) -> None:
    hosts[0].sh("systemctl kill --kill-whom=main --signal=KILL docker")
    hosts[0].await_engine()
    # The new engine stops the containers of the old one, and records that as a manual
    # stop. It does so without PolyFS too.
    hosts[0].sh("docker start unless-stopped")


def plugin_restart(hosts: Hosts, rng: Random) -> None:
    """The agent enables the plugin too. A second command makes that race likely."""
    enable = "docker plugin enable polyfs"
    for host in hosts[: rng.randint(1, len(hosts))]:
        host.sh(f"""docker plugin disable -f polyfs
            {enable} & sleep {rng.uniform(0, 0.1):.3f}; {enable} & wait""")


def plugin_crash(hosts: Hosts, _: Random) -> None:
    hosts[0].kill("docker", "plugin")


def redeploy(hosts: Hosts, rng: Random) -> None:
    """Changes a volume's option, either in place or after a removal of the stack."""
    manager, size_bytes = hosts[0], rng.randrange(10**4, 10**5) << 20
    if rng.random() < 0.5:
        manager.sh("docker stack rm app")
    with replacing(hosts, "-f name=app_everywhere"):
        deploy_app(manager, size_bytes)
    show = "polyfs volume show app_shared --json"
    until("the new size applies", lambda: str(size_bytes) in manager.poll(show))


def agent_update(hosts: Hosts, _: Random) -> None:
    image = hosts[0].sh("docker service ls -f name=polyfs_agent --format '{{.Image}}'")
    tag = "latest" if "other" in image else "other"
    with replacing(hosts, "-f name=polyfs_agent -f health=healthy"):
        hosts[0].sh(f"cd /{DOCUMENTS}\n" + documented(OPERATIONS, "Upgrading", NEW=tag))


@contextlib.contextmanager
def replacing(hosts: Hosts, filters: str) -> Iterator[None]:
    """Afterwards, waits until each host runs a new container that matches the filters."""
    listing = f"sleep 2; docker ps -q {filters}"
    before = {it for host in hosts for it in host.sh(listing).split()}
    yield
    until(
        "the tasks are replaced",
        lambda: all(set(host.poll(listing).split()) - before for host in hosts),
        limit=LIMIT_SECONDS,
    )


def rotation(hosts: Hosts, _: Random) -> None:
    old = (hosts[0].state / "secret").read_text().strip()
    hosts[0].sh(documented(OPERATIONS, "Rotating the secret"))
    secrets = {
        it for host in hosts for it in (host.state / "secret").read_text().split()
    }
    assert len(secrets) == 1 and old not in secrets, "the rotation is incomplete"
    probe = "docker exec $(docker ps -qf name=backup_schedule) polyfs volume list"
    until(
        "the backup service reaches the cluster",
        lambda: any(host.poll(probe) for host in hosts),
        limit=LIMIT_SECONDS,
    )


def recovery(hosts: Hosts, _: Random) -> None:
    survivor, *lost = hosts
    # A recovery may lose what has not reached the survivor, so let it catch up.
    with writers_are("paused"):
        time.sleep(20)
        for host in lost:
            host.power_off()
    until(
        "the quorum is lost", lambda: survivor.status().get("health") == "unavailable"
    )
    # The recovery guide has the operator unmount first, and mount again afterwards.
    services = " ".join(SERVICES)
    survivor.sh(f"systemctl stop {services}; umount --lazy /srv/web")
    survivor.sh(documented(OPERATIONS, "Lost quorum").strip() + " --yes")
    survivor.sh(f"systemctl start srv-web.mount; systemctl start {services}")
    for host in lost:
        log(f"{host.name} boots and rejoins")
        host.power_on()
        host.await_engine()
        host.sh(documented(OPERATIONS, "Adding a host again"))


FAULTS: dict[str, Callable[[Hosts, Random], None]] = {
    "reboot": reboot,
    "power-cut": power_cut,
    "late-cluster": late_cluster,
    "engine-restart": engine_restart,
    "engine-crash": engine_crash,
    "plugin-restart": plugin_restart,
    "plugin-crash": plugin_crash,
    "redeploy": redeploy,
    "agent-update": agent_update,
    "rotation": rotation,
    "recovery": recovery,
}

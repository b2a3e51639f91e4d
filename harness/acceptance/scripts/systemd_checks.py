"""What must hold on the systemd hosts after each fault."""

import tarfile
import time
from collections import Counter
from collections.abc import Iterator

from systemd_hosts import LIMIT_SECONDS, SHARE, SystemdHost
from systemd_site import writers
from testkit.checks import passed
from testkit.machines import attempt

ACKS = SHARE / "acks"


def acknowledged() -> Counter[str]:
    """The number of synced records of each writer."""
    counts: Counter[str] = Counter()
    for path in ACKS.glob("*.records"):
        counts[path.name.rsplit(".", 2)[0]] += path.read_bytes().count(b"\n")
    return counts


def check_local_disks() -> None:
    names = r"\( -name '*.records' -o -name '*.closed' \)"
    # find fails if a container is removed meanwhile, but still lists the rest.
    found = attempt(f"find host*/disk/{{srv,var}} {names}").stdout
    assert not found, f"written to a local disk:\n{found}"


def idle_writers(hosts: list[SystemdHost]) -> set[str]:
    """Those that sync no record in the next 40 s."""
    before = acknowledged()
    for _ in range(8):
        time.sleep(5)
        idle = writers(hosts) - set(acknowledged() - before)
        if not idle:
            break
    return idle


def problems(hosts: list[SystemdHost]) -> Iterator[str]:
    """What does not run yet. The cheap checks come first."""
    if idle := idle_writers(hosts):
        yield f"these do not write: {sorted(idle)}"
    for host in hosts:
        if not host.agent_is_healthy():
            yield f"{host.name} has no healthy agent"
        nodes = host.poll("docker node ls --format '{{.Status}}-{{.ManagerStatus}}'")
        if nodes.replace("Leader", "Reachable").count("Ready-Reachable") != len(hosts):
            yield f"{host.name} sees this swarm: {nodes.split()}"
    status = hosts[0].status()
    if status.get("health") != "ok" or len(status["nodes"]) != len(hosts):
        yield f"the cluster is {status.get('health')}: {status.get('warning_codes')}"


def await_service(hosts: list[SystemdHost]) -> None:
    """Waits until everything runs at the same time. It starts nothing."""
    deadline, reported = time.monotonic() + LIMIT_SECONDS, None
    while True:
        problem = next(problems(hosts), None)
        check_local_disks()
        if not problem:
            return
        assert time.monotonic() < deadline, f"after {LIMIT_SECONDS} s, {problem}"
        if problem != reported:
            print(f"waiting: {problem}", flush=True)
            reported = problem


def losses(host: SystemdHost, volume: str) -> Iterator[str]:
    """Compares the acknowledgements with an export, which no mount's cache can serve."""
    payload = (SHARE / "payload").read_bytes()
    expected = {
        path.name: payload if path.suffix == ".closed" else path.read_bytes()
        for path in ACKS.glob(f"{volume}.*")
    }
    if volume.startswith("app_"):
        expected["file"] = b"seeded\n"  # Docker copies it from the image.
    host.sh(f"polyfs volume export {volume} - >/share/export.tar")
    with tarfile.open(SHARE / "export.tar") as archive:
        for member in archive:
            wanted = expected.pop(member.name.removeprefix("./"), b"")
            file = archive.extractfile(member)
            if not (file.read() if file else b"").startswith(wanted):
                yield f"{member.name} differs: {member.size} bytes, {len(wanted)} acknowledged"
    yield from (f"{name} is missing from {volume}" for name in expected)


def check(hosts: list[SystemdHost]) -> None:
    await_service(hosts)
    volumes = sorted({name.split(".")[0] for name in writers(hosts)})
    lost = [loss for volume in volumes for loss in losses(hosts[0], volume)]
    assert not lost, "acknowledged writes are lost:\n" + "\n".join(lost)
    records, closed = acknowledged().total(), len(list(ACKS.glob("*.closed")))
    passed(f"everything runs, with {records} records and {closed} closed files")

"""Operates a real swarm as the manual and doctor advise: docker_operate.py CASE."""

import json
import re
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from docker_hosts import Host, network
from manual import code_block
from testkit.checks import passed, timed
from testkit.commands import Done, output
from testkit.machines import sh, until

STACK = 'docker stack deploy --resolve-image never -c "$STACKS/polyfs.yml" polyfs'
SECRET = "docker run --rm polyfs secret new | docker secret create polyfs -"
SUDO = 'sudo() { if [ "$1" = polyfs ]; then "$@"; else on_host "$@"; fi; }\n'
RUN = "docker run --network none"
SHARED = "--mount source=shared,target=/data,volume-driver=polyfs"
AGENT_LOG = "docker logs $(docker ps -lq -f name=polyfs_agent) 2>&1"
documented = partial(code_block, ["docker.md"])


def as_user(host: Host, script: str) -> Done:
    return host.attempt(SUDO + script)


def problems(host: Host) -> list[tuple[str, str, str | None]]:
    found = host.status().get("host_problems", [])
    return [(it["code"], it["host"], it["volume"]) for it in found]


def findings(host: Host) -> dict[str, Any]:
    """Doctor's problems by code. None may have a command of a native installation."""
    report = json.loads(host.attempt("polyfs doctor --json").stdout)
    found = [it for it in report["checks"] if it["code"]]
    for it in found:
        assert not re.search(
            "systemctl|journalctl|polyfs node --|--listen", it["command"]
        ), it
    return {it["code"]: it for it in found}


def names(host: Host) -> dict[str, str]:
    """The host name of each node that is not removed, by address."""
    nodes = host.status().get("nodes", [])
    return {it["address"].split(":")[0]: it["host"] for it in nodes}


def join(host: Host, manager: Host, role: str) -> None:
    token = manager.sh(f"docker swarm join-token -q {role}")
    host.sh(f"docker swarm join --token {token} {manager.address}")


def initialise(manager: Host) -> None:
    manager.power_on()
    manager.load_images()
    manager.sh(f"docker swarm init --advertise-addr {manager.address}; {SECRET}")


def add(hosts: list[Host], manager: Host, role: str) -> None:
    for host in hosts:
        host.power_on()
    for host in hosts:
        host.load_images()
        join(host, manager, role)


def await_members(hosts: list[Host]) -> None:
    def is_complete() -> bool:
        is_ok = len(hosts) < 3 or hosts[0].status().get("health") == "ok"
        return is_ok and names(hosts[0]) == {it.address: it.name for it in hosts}

    until("all agents are healthy", lambda: all(map(Host.agent_is_healthy, hosts)))
    until(f"status names {len(hosts)} healthy hosts", is_complete)


def write_locally(host: Host) -> None:
    """Without the plugin, Docker creates a local volume."""
    host.sh(f"{RUN} --name stray -v shared:/data app sh -c 'echo local >/data/file'")


def unshadow(host: Host, observer: Host) -> None:
    observer.sh("polyfs volume create shared")
    expected = ("shadowed_volume", host.name, "shared")
    until("status names the local volume", lambda: expected in problems(observer))
    assert "shadowed_volume" in observer.status()["warning_codes"]
    assert "shadows a cluster volume" in host.sh(AGENT_LOG)
    command = findings(observer)["shadowed_volume"]["command"]
    assert command in observer.sh("polyfs status")

    refused = as_user(host, command)
    assert refused.returncode and "in use by stray" in refused.stderr, refused
    host.sh("docker rm stray")
    host.refuses("polyfs docker unshadow shared --to default", "unchanged")
    output(as_user(host, command))
    assert as_user(host, command).returncode, "a repeat must not remove the real one"
    read = f"{RUN} --rm -v shared-{host.name}:/data app cat /data/file"
    assert host.sh(read) == "local"
    assert host.sh(f"{RUN} --rm -v shared:/data app ls /data") == ""
    assert not host.sh("docker volume ls -q -f driver=local")
    until("doctor's command has fixed it", lambda: not problems(observer))


def basics(hosts: list[Host]) -> None:
    host = hosts[0]
    initialise(host)
    write_locally(host)
    host.sh(STACK)
    await_members([host])
    unshadow(host, host)

    assert findings(host)["single_node"]["command"] == "docker swarm join-token worker"
    host.refuses("polyfs docker rejoin", "running member")
    host.refuses("polyfs docker recover --yes", "nothing to recover")
    salvage = "polyfs salvage --data /var/lib/polyfs-docker/node --to /run/out"
    host.refuses(salvage, "docker stop")
    host.sh(f"polyfs docker stop; {salvage}")
    host.refuses("polyfs docker rejoin", "unavailable")
    started = as_user(host, findings(host)["cluster_unreachable"]["command"])
    assert started.returncode == 0 and "failed" not in started.stderr, started
    assert host.status()["health"] == "degraded"
    passed("doctor's command starts a stopped node")


def update(hosts: list[Host], command: str) -> None:
    """Deploys, and waits until every host has a new and healthy agent."""
    healthy = "docker ps -q -f name=polyfs_agent -f health=healthy"
    before = {host.sh(healthy) for host in hosts} | {""}
    hosts[0].sh(command)
    until(
        "the update completes",
        lambda: all(host.poll(healthy) not in before for host in hosts),
        limit=600,
    )


def rotate_and_upgrade(hosts: list[Host]) -> None:
    manager, away = hosts[0], hosts[2]
    old = (manager.state / "secret").read_text()
    away.sync()
    away.power_off()
    state = f"docker node inspect -f '{{{{.Status.State}}}}' {away.name}"
    until("a host is down", lambda: manager.poll(state) == "down")
    with timed("secret rotation"):
        output(as_user(manager, documented("Rotating the secret")))
    new = (manager.state / "secret").read_text()
    assert len(new.split()) == 1 and new != old
    away.power_on()
    await_members(hosts)
    assert (away.state / "secret").read_text() == new
    passed("a host that has missed the rotation takes the new secret")

    # As after a rotation under another name, the stack file brings the old secret back.
    sh(f"""cat '{manager.state}/runtime/bin/polyfs' >binary; chmod +x binary
        echo next >note; objcopy --add-section .note.release=note binary""")
    manager.sh(f"""sh "$STACKS/rootfs.sh" binary next
        printf %s '{old}' | docker secret create retired -""")
    entrypoint = """-c 'ENTRYPOINT ["/bin/polyfs"]'"""
    for host in hosts:
        host.sh(f"tar c -C next . | docker import {entrypoint} - polyfs:next")
    update(hosts, f"POLYFS_IMAGE=polyfs:next POLYFS_SECRET_NAME=retired {STACK}")
    for host in hosts:
        [node] = host.processes("polyfs", "node")
        sh(f"cmp /proc/{node}/exe next/bin/polyfs")
        assert (host.state / "secret").read_text() == new
    stale = [("stale_secret", host.name, None) for host in hosts]
    until("status warns of the retired secret", lambda: problems(manager) == stale)


def remove_and_add(hosts: list[Host]) -> None:
    manager, host = hosts[0], hosts[2]
    [node] = [it["id"] for it in manager.status()["nodes"] if it["host"] == host.name]
    manager.sh(f"polyfs node remove n{node} --force")
    advice = "/var/lib/polyfs-docker/polyfs docker rejoin"
    until("the removed node names the fix", lambda: advice in host.poll(AGENT_LOG))
    output(as_user(host, documented("Adding a host again")))
    assert (host.state / "node.old-1/state.redb").exists()
    await_members(hosts)


def hosts_case(all_hosts: list[Host]) -> None:
    hosts = manager, second, late = all_hosts[:3]
    initialise(manager)
    add([second], manager, "worker")
    late.power_on()
    late.await_engine()
    late.sh("tar c -C app . | docker import - app")
    join(late, manager, "worker")
    write_locally(late)
    manager.sh(STACK)
    await_members([manager, second])
    expected = [("missing_agent", late.name, None)]
    until(
        "a worker names the host without an agent", lambda: problems(second) == expected
    )
    assert late.name in manager.sh(AGENT_LOG)
    assert "No such image" in manager.sh(findings(second)["missing_agent"]["command"])
    late.sh("docker load -i polyfs.tar")
    await_members(hosts)
    unshadow(late, second)
    remove_and_add(hosts)
    rotate_and_upgrade(hosts)


def has_data(host: Host) -> bool:
    write = "sh -ec 'date >/data/probe; sync /data/probe; cat /data/file'"
    return host.poll(f"timeout 20 docker exec user {write}") == "kept"


def lose(lost: list[Host], survivors: list[Host]) -> None:
    known = names(survivors[0])
    for host in lost + survivors:
        host.sync()
    for host in lost:
        host.power_off()
    until(
        "the quorum is lost", lambda: survivors[0].status()["health"] == "unavailable"
    )
    for host in survivors:
        found = names(host)
        assert found == known, (found, known)
    command = findings(survivors[0])["recovery_hint"]["command"]
    assert command.endswith("/polyfs docker recover"), command
    passed("status names the lost hosts without a quorum, and doctor the command")


def recover(*runs: tuple[Host, str]) -> list[Done]:
    """The operator takes longer to reach the next host than the search for it lasts."""
    command = documented("Lost quorum").strip()
    with ThreadPoolExecutor() as pool:
        started: list[Future[Done]] = []
        for host, flags in runs:
            time.sleep(25 if started else 0)
            started.append(pool.submit(as_user, host, f"{command} {flags}"))
        return [run.result() for run in started]


def is_preview(done: Done) -> bool:
    return done.returncode == 1 and "add --yes" in done.stderr


def verify(survivors: list[Host], runs: list[Done]) -> None:
    [cluster] = {re.findall(r"as cluster (\w+)", output(done))[0] for done in runs}
    for host in survivors:
        until(f"the container on {host.name} has its data", partial(has_data, host))
        assert host.status()["cluster_id"] == cluster
    survivors[0].sh("polyfs fsck")


def recover_two(first: Host, second: Host) -> None:
    previews = recover((first, ""), (second, ""))
    assert all(map(is_preview, previews)) and second.address in previews[0].stderr
    passed("a survivor waits for one whose node runs, and a preview changes nothing")
    first.sh("polyfs docker start")
    second.sh("polyfs docker start; polyfs docker stop")
    done, declined = recover((first, "--yes"), (second, ""))
    assert is_preview(declined) and second.address in done.stderr, (done, declined)
    passed("a survivor waits for one whose node is stopped")
    second.power_off()
    second.power_on()
    second.await_engine()
    verify([first], [done, *recover((second, "--yes"))])
    passed("a survivor finishes after another, even after a reboot")
    second.sh("docker start user")
    verify([first, second], [done])


def recovery(hosts: list[Host]) -> None:
    first, second, third, worker = hosts
    initialise(first)
    add([second, third], first, "manager")
    first.sh(STACK)
    await_members(hosts[:3])
    add([worker], first, "worker")
    await_members(hosts)
    for host in first, worker:
        host.sh(f"{RUN} -d --name user --stop-signal KILL {SHARED} app sleep 1d")
    first.sh("docker exec user sh -c 'echo kept | dd of=/data/file conv=fsync'")
    second.sh(f"{RUN} -d --name user --restart always {SHARED} app sleep 1d")
    second.sync()

    lose([second, third], [first, worker])
    recover_two(first, worker)
    first.sh(f"docker swarm init --force-new-cluster --advertise-addr {first.address}")

    second.power_on()
    log = second.state / "plugin.log"
    until("a returning host is fenced out", lambda: "docker rejoin" in log.read_text())
    second.await_engine()
    second.sh("docker swarm leave --force")
    first.sh(f"docker node rm --force {second.name} {third.name}")
    join(second, first, "worker")
    output(as_user(second, documented("Adding a host again")))
    await_members([first, second, worker])
    until("the rejoined host's container has its data", partial(has_data, second))

    lose([second, worker], [first])
    assert all(map(is_preview, recover((first, ""))))
    assert not (first.state / "stopped").exists()
    with timed("recovery of a lone survivor"):
        runs = recover((first, "--yes"))
    verify([first], runs)


if __name__ == "__main__":
    CASES = {"basics": basics, "hosts": hosts_case, "recovery": recovery}
    with network(4) as machines:
        CASES[sys.argv[1]](machines)

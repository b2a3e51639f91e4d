"""Tests the plugin on one engine without Swarm: docker_single.py basics|faults|disks."""

import http.client
import json
import os
import signal
import socket
import sys
from pathlib import Path
from typing import Any

from docker_hosts import Host, network
from testkit.checks import passed, timed
from testkit.machines import until

COMPOSE = 'docker-compose -p polyfs -f "$STACKS/compose.yml"'
CREATE = "docker volume create -d polyfs"
RUN = "docker run --network none"
SERVE = f"{RUN} -d --stop-signal KILL"


def request(host: Host, method: str, **body: str) -> Any:
    """Calls the plugin as the engine would."""
    [path] = Path(f"/proc/{host.pid}/root/run/docker/plugins").glob("*/polyfs.sock")
    connection = http.client.HTTPConnection("plugin")
    connection.sock = socket.socket(socket.AF_UNIX)
    descriptor = os.open(path, os.O_PATH)  # The path is too long for a socket address.
    connection.sock.connect(f"/proc/self/fd/{descriptor}")
    os.close(descriptor)
    connection.request("POST", f"/VolumeDriver.{method}", json.dumps(body))
    return json.load(connection.getresponse())


def is_mounted(host: Host, volume: str) -> bool:
    return bool(host.processes(f"--volume={volume}"))


def install(host: Host) -> None:
    host.power_on()
    host.load_images()
    host.sh(f"{COMPOSE} up -d")
    until("Compose installs the plugin", lambda: (host.state / "joined").exists())
    host.sh(f"{CREATE} -o size=64MiB -o uid=7 -o gid=8 -o mode=0750 data")
    host.sh(f"{SERVE} --name first --restart always -v data:/data app sleep 1d")
    host.sh("docker exec first sh -c 'echo kept | dd of=/data/file conv=fsync'")


def has_data(host: Host, container: str = "first") -> bool:
    return host.poll(f"docker exec {container} cat /data/file") == "kept"


def trace(host: Host) -> None:
    calls = host.sh("""out=$(mktemp) pid=$(docker inspect -f '{{.State.Pid}}' first)
        on_host sh -c 'echo $$ >/run/trace.pid; exec "$@"' sh \\
            /var/lib/polyfs-docker/polyfs trace /proc/$pid/root/data >$out 2>&1 &
        while kill -0 $! && ! grep -q tracing $out; do sleep 0.2; done
        docker exec first mkdir /data/traced
        on_host sh -c 'kill $(cat /run/trace.pid)' && wait $! || { cat $out; exit 1; }
        cat $out; rm $out""")
    assert 'mkdir "traced" ok' in calls and " mkdir[" in calls and "0 dropped" in calls, calls
    passed("the host traces a container's volume")


def basics(host: Host) -> None:
    assert host.sh(f"{RUN} --rm -v data:/data app cat /data/file") == "kept"
    assert host.sh("docker exec first stat -c %u:%g:%a /data") == "7:8:750"
    assert "65536" in host.sh("docker exec first df -k /data").split()
    passed("two containers share a volume, which has its options")
    trace(host)

    seeded = "--mount source=seeded,target=/seed,volume-driver=polyfs"
    assert host.sh(f"{RUN} --rm -u 999 {seeded} app cat /seed/file") == "seeded"
    until("the last container's exit unmounts", lambda: not is_mounted(host, "seeded"))
    host.sh("docker volume prune -f; docker volume rm seeded")
    host.sh("polyfs volume restore seeded")
    until("a volume is restored", lambda: "seeded" in host.sh("docker volume ls"))

    host.sh(f"{CREATE} -o from=data -o schedule=hourly:24,daily:7 copy")
    assert host.sh(f"{RUN} --rm -v copy:/data app cat /data/file") == "kept"
    until("a schedule runs", lambda: "auto-1d" in host.sh("polyfs snapshot list copy"))
    until("the clone is unmounted", lambda: not is_mounted(host, "copy"))
    host.sh("docker volume rm copy")
    passed("options make a clone with a schedule")

    for name in ["../up", "'two words'", "--now", "x" * 256]:
        host.refuses(f"{CREATE} -- {name}", "name")
    host.refuses(f"{CREATE} -o colour=red bad", "size, files, uid, gid, mode")
    for key, value in [("size", "lots"), ("uid", "-1"), ("mode", "99"), ("files", "")]:
        host.refuses(f"{CREATE} -o {key}={value} bad", key)
    assert host.sh("docker volume ls -q").split() == ["data", "default", "seeded"]

    until("the agent is healthy", host.agent_is_healthy)
    agent = "$(docker ps -q -f name=agent)"
    assert "data" in host.sh(
        f"docker exec {agent} /host/polyfs-docker/polyfs volume list"
    )
    visible = host.sh(f"docker logs {agent} 2>&1; docker plugin inspect polyfs")
    assert "[node] ready" in visible
    assert (host.state / "secret").read_text().strip() not in visible
    passed("the agent relays the log, which holds no secret")

    old = (host.state / "secret").read_text()
    host.sh("polyfs docker rotate-secret; docker exec first mkdir /data/rotated")
    assert old.strip() not in (host.state / "secret").read_text()
    passed("a single host rotates its secret under a running container")

    host.refuses("polyfs docker uninstall", "first")
    host.sh(f"{COMPOSE} down")
    assert has_data(host)
    host.sh("docker rm -f first; polyfs docker uninstall")
    assert not host.sh("docker plugin ls -q") and (host.state / "node").is_dir()
    until("uninstall stops the node", lambda: not host.processes("polyfs", "node"))


def stale_use_counts(host: Host) -> None:
    host.sh("docker cp first:/data/file copy")
    assert request(host, "Unmount", Name="data", ID="unknown") == {}
    assert has_data(host)
    host.sh(f"{CREATE} counted")
    for _ in range(2):
        path = request(host, "Mount", Name="counted", ID="twice")["Mountpoint"]
    for _ in range(2):
        assert is_mounted(host, "counted")
        request(host, "Unmount", Name="counted", ID="twice")
    assert not is_mounted(host, "counted")
    assert not list(host.home.glob(f"lib/docker/plugins/*/*/{Path(path).name}"))
    assert "Mountpoint" in request(host, "Mount", Name="counted", ID="never released")
    host.sh("docker volume rm counted")
    passed("repeated, unknown and missing unmounts leave no stale use count")


def crashes(host: Host) -> None:
    def started(container: str) -> str:
        return host.sh(f"docker inspect -f '{{{{.State.StartedAt}}}}' {container}")

    host.sh(f"{CREATE} other; {SERVE} --name other -v other:/data app sleep 1d")
    first, other = started("first"), started("other")
    host.kill("polyfs-worker", "--volume=data")
    until("a container survives a worker's crash", lambda: has_data(host))
    host.kill("polyfs", "node")
    host.sh("docker exec first dd if=/data/file of=/data/copy conv=fsync")
    assert started("first") == first
    host.kill("polyfs", "--volume=data")
    until("a keeper's crash restarts its container", lambda: started("first") != first)
    assert has_data(host) and started("other") == other
    host.kill("polyfs", "docker", "plugin")
    until("the plugin's crash restarts all", lambda: started("other") != other)
    until("the data is back", lambda: has_data(host))
    host.sh("docker rm -f other")
    until(
        "a volume can be removed after a crash",
        lambda: host.poll("docker volume rm other"),
    )


def failed_restart(host: Host) -> None:
    """Without the source of its bind mount, a container's start fails."""

    def state(field: str) -> str:
        return host.sh(f"docker inspect -f '{{{{.State.{field}}}}}' frail")

    bind = "--mount type=bind,source=/var/lib/needed,target=/needed"
    host.sh(f"on_host mkdir /var/lib/needed; {CREATE} frail")
    host.sh(f"{SERVE} --name frail -v frail:/data {bind} app sleep 1d")
    host.sh("on_host rmdir /var/lib/needed")
    host.kill("polyfs", "--volume=frail")
    until("a container's restart fails", lambda: state("Error"))
    host.sh("on_host mkdir /var/lib/needed")
    until("the agent starts it later", lambda: state("Running") == "true", limit=60)
    host.sh("docker stop frail; sleep 6")
    assert state("Running") == "false"
    host.sh("docker rm frail")
    until("the crashed mount expires", lambda: host.poll("docker volume rm frail"))


def outage(host: Host) -> None:
    host.sh(f"{CREATE} late; {SERVE} --name late -v late:/data app sleep 1d")
    host.sh("polyfs volume create elsewhere")
    until(
        "the list is saved",
        lambda: "elsewhere" in (host.state / "volumes.json").read_text(),
    )
    [node] = host.processes("polyfs", "node")
    mounted = request(host, "Path", Name="late")["Mountpoint"]
    [plugin] = host.processes("polyfs", "docker", "plugin")
    # A close would wait out the outage, which an exit does not.
    if (writer := os.fork()) == 0:
        file = os.open(f"/proc/{plugin}/root{mounted}/file", os.O_WRONLY | os.O_CREAT)
        os.write(file, b"ke")
        os.kill(node, signal.SIGSTOP)
        os.write(file, b"pt")  # Buffered under the lease that the first write took.
        os._exit(0)
    os.waitpid(writer, 0)
    with timed("volume ls in an outage", limit=2):
        assert "elsewhere" in host.sh("docker volume ls")
    host.sh("docker stop late")
    # This engine has never used the volume, and the command names no driver.
    host.refuses(f"{RUN} --rm -v elsewhere:/data app true", "cluster")
    assert not host.sh("docker volume ls -q -f driver=local")
    passed("an outage creates no local volume in place of a shared one")
    host.kill("polyfs", "node", how=signal.SIGCONT)
    until("a mount released in an outage stops", lambda: not is_mounted(host, "late"))
    assert host.sh(f"{RUN} --rm -v late:/data app cat /data/file") == "kept"


def boots(host: Host) -> None:
    host.sh(f"for n in $(seq 20); do {CREATE} many$n; done")
    with timed("engine restart"):
        [engine] = host.processes("dockerd")
        os.kill(engine, signal.SIGTERM)
        until("the engine stops", lambda: engine not in host.processes("dockerd"))
        until("a container returns with the engine", lambda: has_data(host))
    assert "plugin stopped" in (host.state / "plugin.log").read_text()

    host.sh("docker update --restart no first; docker stop first")
    host.power_off()
    (host.state / "node").rename(host.state / "aside")
    with timed("boot with 20 volumes and no cluster", limit=30):
        host.power_on()
        host.await_engine()
    with timed("volume ls after it", limit=2):
        assert (
            host.sh("docker volume ls -q -f driver=polyfs:latest").count("many") == 20
        )
    assert host.status()["health"] == "unavailable"
    host.sh(f"{COMPOSE} down; polyfs docker uninstall")
    host.sh(f"cd '{host.state}'; rm -rf node; mv aside node")
    host.sh(f"{COMPOSE} up -d")
    until("the plugin is reinstalled", host.agent_is_healthy)
    assert host.sh(f"{RUN} --rm -v data:/data app cat /data/file") == "kept"
    host.sh("docker volume rm many1")


def policies(host: Host) -> None:
    """Only the third disk has the tag `fast`. Its node's ID depends on which disk joined first."""
    until("status has the tag", lambda: "fast" in str(host.status()["nodes"]))
    [fast] = [it for it in host.status()["nodes"] if "fast" in (it["tags"] or [])]
    assert fast["address"].endswith(":7793"), fast

    def volume(name: str) -> Any:
        return json.loads(host.sh(f"polyfs volume show {name} --json"))["volume"]

    def check(name: str, options: str, nodes: list[int], **policy: object) -> None:
        save = "sh -c 'seq 100000 | dd of=/data/file bs=1M conv=fsync'"
        host.sh(f"{CREATE} {options} {name}; {RUN} --rm -v {name}:/data app {save}")
        defaults = {"replicas": "default", "disks": None, "local": False}
        assert volume(name)["policy"] == defaults | policy, volume(name)
        until(
            f"{options} places the data on {nodes}",
            lambda: (volume(name).get("placement") or {}).get("nodes") == nodes,
        )
        assert host.sh(f"{RUN} --rm -v {name}:/data app tail -1 /data/file") == "100000"

    check("all", "-o replicas=all -o exclusive -o local=no", [1, 2, 3], replicas="all")
    check("near", "-o local", [1, 2, 3], local=True)
    check("one", "-o replicas=1 -o disks=Fast", [fast["id"]], replicas=1, disks="fast")
    host.sh("polyfs volume remove one --now")
    host.refuses(f"{CREATE} -o disks=fast bad", "tag fast")
    host.refuses(f"{CREATE} -o replicas=5 bad", "5 nodes")
    host.refuses(f"{CREATE} -o local=perhaps bad", "perhaps")
    assert "bad" not in host.sh("docker volume ls -q").split()


def disks(host: Host) -> None:
    def alive() -> list[int]:
        nodes = host.status().get("nodes", [])
        return [it["id"] for it in nodes if it["state"] == "alive"]

    host.sh(f"""on_host mkdir /var/lib/{{a,b,ssd}}; on_host ln -s /var/lib/b /var/lib/link
        {COMPOSE} down
        docker run -d --name agent --network host -v /var/lib:/host -v /var/run/docker.sock:/var/run/docker.sock \
            -e POLYFS_DATABASE_DIR=/var/lib/ssd -e POLYFS_TAGS=/var/lib/link=fast \
            -e POLYFS_DATA=/var/lib/a,/var/lib/link,/var/lib/absent polyfs docker agent""")
    until("a running plugin gets two more disks", lambda: alive() == [1, 2, 3])
    assert (host.home / "lib/b/polyfs-node/identity").exists() and has_data(host)
    assert len(list(host.home.glob("lib/ssd/*/state.redb"))) == 3
    assert "no directory /var/lib/absent" in (host.state / "plugin.log").read_text()
    policies(host)

    host.sh("polyfs node ok-to-stop n3 --wait")
    host.sh("polyfs node drain n3 --force --wait; polyfs node remove n3")
    until("its node has exited", lambda: len(host.processes("polyfs", "node")) == 3)
    assert host.sh("polyfs docker rejoin").count("polyfs-node.old-1") == 1
    until("only the removed disk has rejoined", lambda: alive() == [1, 2, 4])

    host.sh("polyfs node ok-to-stop n1 --wait; polyfs docker stop")
    host.sh(f"rm -r '{host.state}/node'")
    host.refuses("polyfs docker recover --yes", "these nodes hold a quorum")
    host.sh("on_host rm -r /var/lib/a; polyfs docker recover --yes")
    until("the last disk recovers", lambda: len(alive()) == 1 and has_data(host))
    assert not (host.state / "node").exists()
    for name in "all", "near":
        assert host.sh(f"{RUN} --rm -v {name}:/data app tail -1 /data/file") == "100000"


if __name__ == "__main__":
    FAULTS = [stale_use_counts, crashes, failed_restart, outage, boots]
    CASES = {"basics": [basics], "faults": FAULTS, "disks": [disks]}
    with network(1, "--bridge none --iptables=false") as (only,):
        for step in [install, *CASES[sys.argv[1]]]:
            step(only)

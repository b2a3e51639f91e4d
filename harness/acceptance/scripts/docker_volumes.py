"""Tests volume options and the image on one engine: docker_volumes.py options|exclusive."""

import json
import os
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from docker_hosts import Host, network
from docker_single import CREATE, RUN, SERVE, has_data, install, is_mounted
from testkit.checks import passed
from testkit.machines import DOCKER_ROOT, until

AGENT = "$(docker ps -q -f name=agent)"
SAVE = "sh -c 'echo kept | dd of=/data/file conv=fsync'"
ASKS = "--mount target=/data,volume-driver=polyfs,volume-opt=exclusive=true,source="
PROJECT = """
version: "3.8"
services:
  db: {image: app, command: sleep 1d, network_mode: none, stop_signal: KILL, volumes: ["data:/data"]}
volumes:
  data: {driver: polyfs, driver_opts: {exclusive: "true"}}
"""
BACKGROUND = ThreadPoolExecutor()


def is_running(host: Host, container: str) -> bool:
    return host.sh(f"docker inspect -f '{{{{.State.Running}}}}' {container}") == "true"


def is_exclusive(host: Host, volume: str) -> bool:
    shown = json.loads(host.sh(f"polyfs volume show {volume} --json"))
    return bool(shown["volume"]["exclusive"])


def agent_log(host: Host) -> str:
    return host.sh(f"docker logs {AGENT} 2>&1")


def root_options(host: Host) -> None:
    """The image has /seed with a file, and the empty /vacant. Both are 999:999:700."""
    host.sh("""install -d -o 999 -g 999 -m 700 app/vacant
        tar c -C app . | docker import - seeds""")

    def root(volume: str, path: str) -> str:
        return host.sh(f"{RUN} --rm -v {volume}:{path} seeds stat -c %u:%g:%a {path}")

    host.sh(f"{CREATE} -o uid=7 -o gid=8 -o mode=2750 owned")
    for path in "/vacant", "/vacant", "/seed":
        assert root("owned", path) == "7:8:2750"
    assert host.sh(f"{RUN} --rm -v owned:/data app cat /data/file") == "seeded"
    host.sh(f"{CREATE} -o uid=0 -o gid=8 partly")
    assert root("partly", "/vacant") == "999:8:700"
    assert "nocopy" in (host.state / "plugin.log").read_text()
    host.sh(f"{RUN} --rm -v partly:/data app chown 5:5 /data")
    assert root("partly", "/data") == "5:5:700"
    passed("uid, gid and mode outlast Docker's copy, but not a container's chown")


def turns(host: Host) -> None:
    host.sh(f"{CREATE} -o exclusive db; {SERVE} --name one -v db:/data app sleep 1d")
    host.sh(f"docker exec one {SAVE}")
    host.sh("docker create --name two --network none -v db:/data app sleep 1d")
    waiting = BACKGROUND.submit(host.sh, "docker start two")
    host.sh("docker cp one:/data/file copy; docker cp copy one:/data/copy")
    host.sh("docker exec one sh -c 'sleep 3; cmp /data/file /data/copy'")
    assert not waiting.done()
    host.sh("docker stop one")
    waiting.result()
    assert has_data(host, "two")
    host.sh("docker restart -t 0 two; docker rm -f two; docker cp one:/data/copy again")
    assert Path("again").read_text() == "kept\n"
    host.sh("docker rm one")
    passed("a second container waits for an exclusive volume, and docker cp does not")


def existing_volumes(host: Host) -> None:
    """The agent is paused, so the plugin alone must apply the option."""
    host.sh(f"docker pause {AGENT}")
    intruder = f"{RUN} --name intruder {ASKS}data app touch /data/intruded"
    host.refuses(intruder, "cannot make volume data exclusive: another container")
    assert host.sh(f"{RUN} --rm -v data:/data app ls /data") == "file"
    assert not is_exclusive(host, "data")
    passed("a container that is not starting has no effect on a shared volume")

    host.sh(f"""{CREATE} old; on_host mkdir /run/{{a,b}}
        for point in a b; do polyfs mount /run/$point --volume old --daemon; done
        docker create --name new --network none {ASKS}old app sleep 1d""")
    host.refuses("docker start new", "several writable mounts")
    host.sh("polyfs umount /run/a; polyfs umount /run/b; docker start new")
    assert is_exclusive(host, "old")
    passed("an existing volume is exclusive before its container starts")
    host.sh(f"docker exec new {SAVE}; docker rm -f new intruder")
    host.sh(f"docker unpause {AGENT}")


def preset(host: Host) -> None:
    def timeout(volume: str) -> object:
        shown = json.loads(host.sh(f"polyfs volume show {volume} --json"))
        return shown["volume"]["timeout"]

    host.sh(f"{CREATE} -o for=database -o timeout=5min fresh; {CREATE} grown")
    assert is_exclusive(host, "fresh") and timeout("fresh") == "300s"
    host.refuses(f"{CREATE} -o for=web typo", "invalid value 'web'")
    asks = ASKS.replace("exclusive=true", "for=database")
    host.sh(f"{SERVE} --name grown {asks}grown app sleep 1d")
    assert is_exclusive(host, "grown")
    until("a preset applies to an existing volume", lambda: timeout("grown") == "never")
    host.sh("docker rm -f grown")


def superseded(host: Host) -> None:
    """Without the source of its bind mount, a container's restart fails."""
    bind = "--mount type=bind,source=/var/lib/needed,target=/needed"
    host.sh(f"on_host mkdir /var/lib/needed /run/next; {CREATE} -o exclusive frail")
    host.sh(f"{SERVE} --name frail -v frail:/data {bind} app sleep 1d")
    host.sh("on_host rmdir /var/lib/needed")
    host.kill("polyfs", "--volume=frail")
    until("the restart stops the container", lambda: not is_running(host, "frail"))
    host.sh("polyfs mount /run/next --volume frail --wait 60s --daemon")
    until("the agent gives up", lambda: "leaving the container stopped" in agent_log(host))
    host.sh("on_host mkdir /var/lib/needed; polyfs umount /run/next; sleep 8")
    assert not is_running(host, "frail")
    host.sh("docker rm frail")
    passed("a failed restart is not retried once the volume has a successor")


def compose(host: Host) -> None:
    """Compose passes on no option of an existing volume."""
    Path("shop.yml").write_text(PROJECT)
    up = "docker-compose -p shop -f shop.yml up -d"
    host.sh("polyfs volume create shop_data")
    if not DOCKER_ROOT:
        # Compose 1 compares the volume with the file itself.
        host.refuses(up, "but a volume with the same name uses a different")
        return
    host.sh(f"{SERVE} --name other -v shop_data:/data app sleep 1d")
    host.refuses(up, "cannot make volume shop_data exclusive: another container")
    assert not is_exclusive(host, "shop_data")
    host.sh(f"docker rm -f other; {up}")
    assert is_exclusive(host, "shop_data")
    host.sh("docker-compose -p shop -f shop.yml down")
    passed("the option in a Compose file applies to an existing volume")


def blind_plugin(host: Host) -> None:
    """The agent steps in for a plugin that cannot read the containers' options."""
    host.sh(f"docker pause {AGENT}")
    (host.state / "engine-root").write_text("/absent")
    host.sh(f"{CREATE} later")
    for volume in "data", "later":
        host.sh(f"{SERVE} --name on-{volume} {ASKS}{volume} app sleep 1d")
    host.sh(f"docker unpause {AGENT}")
    until("the agent stops a second user", lambda: not is_running(host, "on-data"))
    until("the agent converts a volume", lambda: is_exclusive(host, "later"))
    assert has_data(host) and not is_exclusive(host, "data")
    assert "cannot be made exclusive" in agent_log(host)
    host.sh("docker rm -f on-data on-later")


def destinations(host: Host) -> None:
    polyfs = f"docker exec -i {AGENT} /host/polyfs-docker/polyfs"
    for words in [
        "mirror data /srv/x --once",
        "mirror data file:///host/../tmp/x --two-way",
        "volume export data relative.tar",
        "volume export data /dev/shm/x",
        "briefcase init /srv/x",
        "briefcase sync /host/stick --dir /srv/x",
        "salvage --data /host/absent --to /srv/x",
    ]:
        host.refuses(f"{polyfs} {words}", "lost with the container")
    assert "/srv" not in host.sh(f"docker diff {AGENT}")
    host.sh(f"{polyfs} mirror data /host/copy --once")
    host.sh(f"{polyfs} volume export data /host/export")
    for name in "copy", "export":
        assert (host.home / "lib" / name / "file").read_text() == "kept\n"
    assert "file" in host.sh(f"{polyfs} volume export data - | tar t")
    passed("a copy goes to a bind mount or a pipe, but not into the container")

    script = "ssh -G example.invalid >/dev/null; test -s /usr/share/doc/libc6/copyright"
    host.sh(f"docker exec {AGENT} sh -ec '{script}'")
    bundle = host.sh(f"docker cp {AGENT}:/etc/ssl/certs/ca-certificates.crt - | tar xO")
    assert bundle.count("BEGIN CERTIFICATE") > 100
    assert not list(host.state.glob("runtime/**/*crypto*"))
    passed("the image has ssh, certificates and licences, which the host does not get")


def binds(host: Host) -> None:
    [plugin] = host.processes("polyfs", "docker", "plugin")
    table = Path(f"/proc/{plugin}/mountinfo").read_text().splitlines()
    mounts = {line.split()[4]: line for line in table}
    on_host = re.findall(r"shared:\d+", Path(f"/proc/{host.pid}/mountinfo").read_text())
    for point in "/state", "/sys/devices/virtual/bdi":
        assert set(on_host).isdisjoint(mounts[point].split()), mounts[point]
    device = next(line.split()[2] for line in table if " polyfs " in line)
    assert int(Path(f"/sys/class/bdi/{device}-fuseblk/read_ahead_kb").read_text()) > 128
    passed("the plugin uses a loop device, sets the read-ahead, and its binds do not propagate to the host")


def holders(host: Host) -> None:
    """Each refusal takes 80 s, so they wait together."""
    host.sh(f"{CREATE} -o exclusive here; {CREATE} -o exclusive there")
    holder = host.sh(f"{SERVE} --name holder -v here:/data app sleep 1d")
    host.sh("""on_host mkdir /run/there
        polyfs mount /run/there --volume there --daemon""")
    refusals = [
        BACKGROUND.submit(host.refuses, f"{RUN} --rm -v {volume}:/seed app true", name)
        for volume, name in [("here", holder[:12]), ("there", "mounted for writing on")]
    ]
    fenced(host)
    for refusal in refusals:
        refusal.result()
    host.sh(f"docker exec holder {SAVE}; docker rm -f holder; polyfs umount /run/there")


def fenced(host: Host) -> None:
    host.sh(f"{CREATE} -o exclusive db")
    host.sh(f"{SERVE} --name old --restart always -v db:/data app sleep 1d")
    host.sh(f"docker exec old {SAVE}")
    [worker] = host.processes("polyfs-worker", "--volume=db")
    os.kill(worker, signal.SIGSTOP)
    host.sh("""on_host mkdir /run/db; polyfs mount /run/db --volume db --wait 80s --daemon
        on_host touch /run/db/successor""")
    os.kill(worker, signal.SIGCONT)
    until("an idle fenced container is stopped", lambda: not is_running(host, "old"))
    assert "mount was fenced; stopping" in agent_log(host)
    until("its mount ends", lambda: not is_mounted(host, "db"))
    assert not is_running(host, "old")
    host.sh("polyfs umount /run/db")
    until("it starts once its successor has left", lambda: is_running(host, "old"))
    host.sh(f"docker exec old rm /data/successor; docker exec old {SAVE}")
    host.sh("docker rm -f old")
    passed("it sees its successor's files")


def new_master(host: Host) -> None:
    """A new master learns a session's host at its next renewal, which a frozen one never sends."""
    host.sh(
        f"{CREATE} -o exclusive idle; {SERVE} --name idle -v idle:/data app sleep 1d"
    )
    [worker] = host.processes("polyfs-worker", "--volume=idle")
    os.kill(worker, signal.SIGSTOP)
    host.kill("polyfs", "node")
    until("the master is back", lambda: host.poll("polyfs volume show idle"))
    host.sh("""on_host mkdir /run/idle; polyfs mount /run/idle --volume idle --daemon
        polyfs umount /run/idle""")
    os.kill(worker, signal.SIGCONT)
    host.sh("docker rm -f idle")
    passed("a mount waits for a holder that the master cannot name")


def masks(host: Host) -> None:
    """A tmpfs stands in for sysfs, since few test machines have powercap."""
    virtual = "/sys/devices/virtual"
    host.sh(f"""on_host mount -t tmpfs sys {virtual}
        on_host mkdir -p {virtual}/{{bdi,powercap/intel-rapl}}""")

    def restart_engine() -> None:
        [engine] = host.processes("dockerd")
        os.kill(engine, signal.SIGTERM)
        until("the engine stops", lambda: engine not in host.processes("dockerd"))
        until("the plugin is back", lambda: has_data(host))
        assert host.sh(f"on_host ls {virtual}/powercap") == "intel-rapl"

    restart_engine()
    [path] = host.home.glob("lib/docker/plugins/*/config.json")
    released = path.read_text().replace(f"{virtual}/bdi", virtual)
    path.write_text(released.replace(',"rslave"', ""))
    restart_engine()
    [plugin] = host.processes("polyfs", "docker", "plugin")
    assert f" {virtual} " in Path(f"/proc/{plugin}/mountinfo").read_text()
    passed("the host keeps its powercap, also with the plugin of an earlier agent")


if __name__ == "__main__":
    CASES = {
        "options": [root_options, turns, existing_volumes, preset, destinations, binds],
        "exclusive": [holders, compose, superseded, new_master, blind_plugin, masks],
    }
    with network(1, "--bridge none --iptables=false") as (only,):
        for step in [install, *CASES[sys.argv[1]]]:
            step(only)

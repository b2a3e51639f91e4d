"""Tests that containers end up on their volumes: docker_restarts.py propagation|late."""

import sys
from pathlib import Path

from docker_hosts import Host, network
from docker_single import COMPOSE, CREATE, RUN, SERVE, has_data, install, request
from testkit.checks import passed
from testkit.machines import until

AGENT = "$(docker ps -aq -f name=agent)"


def state(host: Host, container: str, field: str) -> str:
    return host.poll(f"docker inspect -f '{{{{.State.{field}}}}}' {container}")


def mount_root(host: Host) -> str:
    plugin = host.sh("docker plugin inspect -f '{{.ID}}' polyfs")
    return f"/var/lib/docker/plugins/{plugin}/propagated-mount"


def add_stopped(host: Host) -> None:
    host.sh(f"{SERVE} --name idle --restart unless-stopped -v data:/data app sleep 1d")
    host.sh("docker stop idle")


def lost_propagation(host: Host) -> None:
    """The agent is stopped at first, so the plugin alone must refuse."""
    add_stopped(host)
    host.sh(f"{CREATE} other; docker stop {AGENT}")
    path = Path(request(host, "Path", Name="data")["Mountpoint"]).relative_to("/mnt")
    bare = f"{mount_root(host)}/{path}"
    host.sh(f"on_host mount --make-rprivate /var/lib; on_host umount {bare}")
    host.refuses(f"on_host touch {bare}/file", "Read-only")
    assert not request(host, "Path", Name="data")["Mountpoint"]
    assert not request(host, "Get", Name="data")["Volume"]["Mountpoint"]
    host.refuses(f"{RUN} --name once -v other:/data app sleep 1d", "does not see")
    second = f"{SERVE} --name second --restart unless-stopped -v data:/data"
    host.refuses(f"{second} app sleep 1d", "does not see")
    host.sh(f"docker start {AGENT}")
    until("a refused container starts by itself", lambda: has_data(host, "second"))
    until("a running container has its volume again", lambda: has_data(host))
    assert state(host, "once", "Running") == state(host, "idle", "Running") == "false"


def stranded_files(host: Host) -> None:
    directory = f"{mount_root(host)}/f00d"
    host.sh(f"on_host mkdir {directory}; on_host touch {directory}/orders")
    until("status reports stranded files", lambda: directory in str(host.status()))
    assert directory in host.attempt("polyfs doctor").stdout
    host.sh("docker rm -f $(docker ps -aq)")
    host.refuses("polyfs docker uninstall", directory)
    host.sh(f"on_host mv {directory} /var/lib; polyfs docker uninstall")


def racing_enables(host: Host) -> None:
    enable = "docker plugin enable polyfs"
    for delay in 0, 0.02, 0.05, 0.1, 0.3:
        host.sh("docker plugin disable -f polyfs")
        host.attempt(f"{enable} & sleep {delay}; {enable} & wait")
        until(f"two enables {delay} s apart end on the volume", lambda: has_data(host))


def failed_plugin_start(host: Host) -> None:
    binary = host.state / "runtime/bin/polyfs"
    binary.chmod(0o644)
    host.kill("polyfs", "docker", "plugin")
    log = f"docker logs {AGENT} 2>&1"
    until("Docker leaves the plugin dead", lambda: "is not running" in host.poll(log))
    binary.chmod(0o755)
    until("the agent starts it", lambda: has_data(host))


def late_cluster(host: Host) -> None:
    add_stopped(host)
    host.sh(f"{CREATE} -o exclusive -o from=data db")
    host.sh(f"{SERVE} --name db --restart unless-stopped -v db:/data app sleep 1d")
    host.sh("polyfs docker stop")
    host.sync()
    host.power_off()
    host.power_on()
    until("a start fails without the cluster", lambda: state(host, "first", "Error"))
    host.sh(f"docker restart {AGENT}; polyfs docker start")
    until("containers follow it", lambda: has_data(host) and has_data(host, "db"))
    assert state(host, "idle", "Running") == "false"


def late_host_directory(host: Host) -> None:
    """Docker itself crashes without the disk, unless the plugin is disabled."""
    mount = "on_host mount --bind /var/lib/disk /var/lib/late"
    host.sh(f"""{COMPOSE} down; docker stop first db; polyfs docker uninstall
        on_host mkdir /var/lib/{{disk,late}}; on_host mv /var/lib/{{polyfs-docker,disk}}
        {mount}; POLYFS_DIR=/var/lib/late {COMPOSE} up -d""")
    until("the plugin runs from another disk", host.agent_is_healthy)
    host.sh(f"docker start first; docker stop {AGENT}; docker plugin disable -f polyfs")
    host.sync()
    host.power_off()
    host.power_on()
    log = f"docker logs {AGENT} 2>&1"
    until("the agent misses the disk", lambda: "mount its disk" in host.poll(log))
    assert not host.sh("on_host ls /var/lib/late")
    passed("nothing is written below its mount point")
    host.sh(mount)
    until("a container follows the disk", lambda: has_data(host))


if __name__ == "__main__":
    CASES = {
        "propagation": [lost_propagation, stranded_files],
        "late": [
            failed_plugin_start,
            racing_enables,
            late_cluster,
            late_host_directory,
        ],
    }
    with network(1, "--bridge none --iptables=false") as (only,):
        for step in [install, *CASES[sys.argv[1]]]:
            step(only)

"""Moves stacks into PolyFS and out again: docker_moves.py engine|guide."""

import json
import re
import sys
from functools import partial
from pathlib import Path

from docker_hosts import Host, network
from docker_operate import (
    RUN,
    STACK,
    add,
    as_user,
    await_members,
    documented,
    initialise,
    problems,
)
from docker_single import CREATE, SERVE, has_data
from manual import code_block
from testkit.checks import passed
from testkit.commands import output
from testkit.machines import until

SAVE = "sh -c 'echo kept | dd of=/data/file conv=fsync'"
UNINSTALL = "polyfs docker uninstall"
# It syncs each number to its log before its data, and starts only on a state that a crash could leave.
DATABASE = """
log=$(cat /wal/n || echo 0) data=$(cat /data/n || echo 0)
[ $data -le $log ] && [ $log -le $((data + 1)) ] || { echo corrupt; exec sleep 1d; }
echo "started at $((data))"
while :; do
    data=$((data + 1))
    for file in /wal/n /data/n; do printf %9d $data | dd of=$file conv=notrunc,fsync status=none; done
    sleep 0.1
done
"""


def write_stack(is_shared: bool, home: Host) -> None:
    """A stack with local volumes needs their host."""
    placement = {"constraints": [] if is_shared else [f"node.hostname=={home.name}"]}
    common = {"image": "app", "networks": ["host"], "stop_signal": "KILL"}
    db = {
        "command": ["sh", "-c", DATABASE.replace("$", "$$")],
        "volumes": ["db:/data", "wal:/wal"],
        "deploy": {"placement": placement},
    }
    web = {
        "command": "sleep 1d",
        "volumes": ["uploads:/data"],
        "deploy": {"mode": "global", "placement": placement},
    }
    driver = {"driver": "polyfs" if is_shared else "local"}
    stack = {
        "version": "3.8",
        "services": {"db": common | db, "web": common | web},
        "networks": {"host": {"external": True, "name": "host"}},
        "volumes": dict.fromkeys(["db", "wal", "uploads"], driver),
    }
    Path("shop.yml").write_text(json.dumps(stack))


def task(service: str) -> str:
    return f"$(docker ps -q -f name={service})"


def follow(host: Host, block: str) -> None:
    """Runs a block of the manual. No registry knows the images."""
    assert len(block.strip().splitlines()) <= 3, block
    block = block.replace("stack deploy", "stack deploy --resolve-image never")
    output(as_user(host, block))


def deploy(host: Host) -> None:
    follow(host, "docker stack deploy -c shop.yml shop")


def commits(hosts: list[Host]) -> int:
    read = f"docker exec {task('shop_db')} cat /data/n"
    return max(int(host.poll(read) or 0) for host in hosts)


def start_locally(host: Host) -> int:
    write_stack(False, host)
    deploy(host)
    until("the stack runs on local volumes", lambda: commits([host]) > 5)
    until("it has an upload", lambda: host.poll("docker ps -q -f name=shop_web"))
    host.sh(f"docker exec {task('shop_web')} {SAVE}")
    write_stack(True, host)
    return commits([host])


def verify(hosts: list[Host], least: int, what: str) -> None:
    """The database has started with this many commits, and every host has the upload."""

    def logs() -> str:
        return "".join(it.poll(f"docker logs {task('shop_db')}") for it in hosts)

    until(f"the database starts {what}", logs)
    started = re.fullmatch(r"started at (\d+)", logs())
    assert started and int(started[1]) >= least, (logs(), least)
    for host in hosts:
        until(f"{host.name} has the upload", partial(has_data, host, task("shop_web")))


def migrate(hosts: list[Host], least: int) -> None:
    follow(hosts[0], code_block(["docker.md"], "Moving an existing stack"))
    verify(hosts, least, "after the migration")
    original = f"{RUN} --rm -v shop_uploads.before-polyfs-1:/data app cat /data/file"
    assert hosts[0].sh(original) == "kept"


def interrupt_migration(host: Host) -> None:
    """Kills it once the cluster has the first volume. Its next step waits for the plugin's lock."""
    host.sh("docker stack rm shop")
    await_tasks_gone([host], "shop_")
    host.sh("""on_host flock /var/lib/polyfs-docker/plugin.lock sh -c '
        polyfs=/var/lib/polyfs-docker/polyfs
        $polyfs docker migrate shop &
        until $polyfs volume list --all | grep -q shop_db.before-copy; do sleep 0.2; done
        kill -9 $!'""")
    assert host.sh("docker volume inspect -f '{{.Driver}}' shop_db") == "local"
    show = "polyfs volume show shop_db --json"
    copy = json.loads(host.sh(show))["volume"]["id"]
    assert "migrated volume shop_db" in host.sh("polyfs docker migrate shop_db")
    assert json.loads(host.sh(show))["volume"]["id"] == copy
    passed("an interrupted migration goes on without another copy")


def await_tasks_gone(hosts: list[Host], name: str) -> None:
    listed = f"docker ps -aq -f name={name}"
    until(f"{name} has stopped", lambda: not any(it.sh(listed) for it in hosts))


def refuses_in_outage(host: Host, others: list[Host]) -> None:
    for other in others:
        other.sh("polyfs docker stop")
    until("an outage", lambda: host.status().get("health") == "unavailable")
    host.refuses(UNINSTALL, "node to recover: volume shop_")
    for other in others:
        other.sh("polyfs docker start")
    until("the outage ends", lambda: host.status().get("health") == "ok")


def uninstall(hosts: list[Host]) -> None:
    remove, each = documented("Stopping and uninstalling").strip().splitlines()
    follow(hosts[0], remove)
    await_tasks_gone(hosts, "polyfs_agent")
    if len(hosts) > 1:
        database = "docker ps -q -f name=shop_db"
        hosts[0].sh("docker service rm shop_web")
        await_tasks_gone(hosts, "shop_web")
        idle = next(it for it in hosts if not it.sh(database))
        idle.refuses(UNINSTALL, "shop_db is in use on")
        if len(hosts) > 3:
            refuses_in_outage(idle, [it for it in hosts if it is not idle][:2])
    hosts[0].sh("docker stack rm shop")
    await_tasks_gone(hosts, "shop_")
    # A host that has died keeps its volumes in use.
    hosts[0].sh("for name in db wal uploads; do polyfs volume release shop_$name; done")
    for host in hosts:
        follow(host, each)
        host.sh(f"{RUN} --rm -v shop_db:/data app true; docker volume rm shop_db")
    passed("after an uninstall, local volumes can have the names")


def readers(host: Host) -> None:
    def writer() -> str | None:
        shown = json.loads(host.sh("polyfs volume show pg --json"))
        found: str | None = shown["volume"]["writer"]
        return found

    host.sh(f"""{CREATE} -o for=database pg
        {SERVE} --name pg -v pg:/data app sleep 1d; docker exec pg {SAVE}""")
    used = "polyfs volume show pg --json | grep '\"used_files\": 2'"
    until("the volume's usage is known", lambda: host.poll(used))
    host.sh(f"{SERVE} --name sidecar --restart always -v pg:/data:ro app sleep 1d")
    host.sh("docker stop pg")
    assert has_data(host, "sidecar") and not writer()
    host.sh(f"docker start pg; docker exec pg {SAVE}")
    passed("a read-only container runs beside the writer, and never holds its volume")
    host.sh("docker stop pg sidecar; docker start pg & docker start sidecar; wait $!")
    host.sh(f"docker restart pg; docker exec pg {SAVE}; docker stop pg")
    until("a reader that started with the writer frees the volume", lambda: not writer())
    until("it still has the files", lambda: has_data(host, "sidecar"))
    host.sh("docker rm -f pg sidecar")


def engine(hosts: list[Host]) -> None:
    host = hosts[0]
    initialise(host)
    least = start_locally(host)
    host.sh(STACK)
    await_members([host])
    # As a deployment on another host does.
    host.sh("polyfs volume create shop_db --size 1GB")
    host.refuses("polyfs docker migrate typo", "no local volume")
    interrupt_migration(host)
    migrate([host], least)
    until("the list names services", lambda: "shop_web" in host.sh("polyfs volume list"))
    trace = "on_host timeout 3 /var/lib/polyfs-docker/polyfs trace shop_wal"
    assert "fsync" in host.attempt(trace).stdout
    passed("trace takes a volume's name")
    readers(host)
    uninstall([host])

    # Without the plugin, a service that names no driver gets a local volume.
    host.sh("""docker service create -d --no-resolve-image --network host --name early \
        --mode global --mount source=shop_uploads,target=/data \
        app sh -c 'touch /data/local; exec sleep 1d'""")
    until("a task starts before the plugin", lambda: host.poll(f"echo {task('early')}"))
    host.sh(STACK)
    until("it moves to the cluster's volume", lambda: has_data(host, task("early")))
    stranded = ("stranded_files", host.name, None)
    until("status names its local files", lambda: problems(host) == [stranded])
    assert host.sh(f"{RUN} --rm -v shop_uploads.stranded-1:/data app ls /data") == "local"


def guide(all_hosts: list[Host]) -> None:
    hosts = manager, second, third = all_hosts[:3]
    initialise(manager)
    add([second, third], manager, "worker")
    least = start_locally(manager)
    manager.sh(STACK)
    await_members(hosts)
    listed = "polyfs volume create shop_wal; polyfs volume show shop_wal --json"
    until("the local volumes are known", lambda: manager.name in second.poll(listed))
    empty = "--mount source=shop_wal,target=/data,volume-driver=polyfs"
    second.refuses(f"{RUN} --rm {empty} app true", "polyfs docker migrate shop_wal")
    migrate(hosts, least)

    Path("passphrase").write_text("a long enough passphrase\n")
    paths = {"TARGET": f"{Path.cwd()}/target", "KEYFILE": f"{Path.cwd()}/passphrase"}
    heading, least = "Backing up and restoring a stack", commits(hosts)
    follow(manager, documented(heading, 0, **paths))

    uninstall(hosts)
    for host in hosts:
        host.sh("on_host rm -r /var/lib/polyfs-docker")
    manager.sh(f"docker config rm polyfs-bootstrap; {STACK}")
    await_members(hosts)
    deploy(manager)
    until("the stack starts on new volumes", lambda: commits(hosts))
    restore = documented(heading, 1, **paths)
    refused = as_user(manager, restore.splitlines()[1])
    assert refused.returncode and "services shop_db" in refused.stderr, refused
    follow(manager, restore)
    verify(hosts, least, "after the restore")

    least, hosts = commits(hosts), [manager, second, *all_hosts[3:]]
    third.power_off()
    add(hosts[2:], manager, "worker")
    until("the new hosts have joined", lambda: all(map(Host.agent_is_healthy, hosts)))
    follow(manager, documented("Adding and removing hosts", 1))
    await_members(hosts)
    until("the database goes on", lambda: commits(hosts) > least)
    verify(hosts, 1, "without the dead host")
    uninstall(hosts)


if __name__ == "__main__":
    with network(5) as machines:
        {"engine": engine, "guide": guide}[sys.argv[1]](machines)

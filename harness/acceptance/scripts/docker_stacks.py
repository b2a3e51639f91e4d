"""Redeploys stacks and rotates their secret on real engines: docker_stacks.py CASE."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from docker_hosts import Host, network
from docker_operate import RUN, STACK, add, as_user, await_members, initialise
from testkit.checks import passed
from testkit.commands import output
from testkit.machines import until

ROTATE = "polyfs docker rotate-secret"
SERVICE = "docker service create -d --no-resolve-image --network host"


def volume(host: Host, name: str) -> Any:
    return json.loads(host.sh(f"polyfs volume show {name} --json"))["volume"]


def fixes(host: Host) -> list[str]:
    found = host.status()["host_problems"]
    return [it["command"] for it in found if it["code"] == "unapplied_option"]


def write_stack(**options: str) -> None:
    app = {"image": "app", "volumes": ["db:/v"], "deploy": {"replicas": 0}}
    stack = {
        "version": "3.8",
        "services": {"app": app | {"networks": ["host"]}},
        "networks": {"host": {"external": True, "name": "host"}},
        "volumes": {"db": {"driver": "polyfs", "driver_opts": options}},
    }
    Path("shop.yml").write_text(json.dumps(stack))


def deploy(host: Host, **options: str) -> None:
    write_stack(**options)
    host.sh("docker stack deploy --resolve-image never -c shop.yml shop")


def containers(host: Host) -> None:
    mount = "--mount source=plain,target=/v,volume-driver=polyfs,volume-opt=size"
    host.sh(f"{RUN} --name old {mount}=20MB app true; {RUN} --rm {mount}=1GB app true")
    host.sh("docker start -a old")
    assert volume(host, "plain")["size"] == 10**9
    passed("a container's edit applies, and an older one's restart does not undo it")

    # Compose 1 refuses an edit itself, so this container only has Compose's labels.
    labels = "project=web service=app project.config_files=shop.yml"
    labels += f" project.working_dir={Path.cwd()}"
    flags = " ".join(f"-l com.docker.compose.{it}" for it in labels.split())
    write_stack(size="1GB")
    host.sh(f"""docker volume create -d polyfs -o size=20MB web_db
        {RUN} --rm {flags} -v web_db:/v app true""")
    assert volume(host, "web_db")["size"] == 10**9
    passed("an edit of a Compose file applies")


def options(hosts: list[Host]) -> None:
    host = hosts[0]
    initialise(host)
    host.sh(STACK)
    await_members([host])
    containers(host)
    host.sh("polyfs volume create shop_db --size 20MB")
    deploy(host, size="1GB", files="50", schedule="hourly:24")
    host.refuses("docker volume rm shop_db", "shop_app")
    until("a stack's options apply", lambda: volume(host, "shop_db")["size"] == 10**9)
    deploy(host, size="2GB", schedule="hourly:2", sise="1")
    until("a shorter schedule and a typo get warnings", lambda: len(fixes(host)) == 2)
    found = volume(host, "shop_db")
    assert (found["size"], found["files"]) == (2 * 10**9, None), found
    command = fixes(host)[0]
    assert command in host.attempt("polyfs doctor").stdout
    output(as_user(host, command))
    deploy(host, size="2GB", schedule="hourly:2")
    until("the command and a correction clear them", lambda: not fixes(host))
    host.sh("docker stack rm shop; docker volume rm shop_db")


def secret(host: Host) -> list[str]:
    return (host.state / "secret").read_text().split()


def start_client(host: Host, name: str, source: str, command: str) -> None:
    host.sh(f"""mkdir {name}; {SERVICE} --name {name} --restart-delay 1h \
        --secret source={source},target=key -e POLYFS_SECRET_FILE=/run/secrets/key \
        --secret phrase -e POLYFS_WAYPOINT=127.0.0.1 \
        --mount type=bind,source=$PWD/{name},target=/out polyfs {command}""")
    until(f"{name} runs", lambda: state(host, name) == "1/1")


def state(host: Host, name: str) -> str:
    return host.sh(f"docker service ls -f name={name} --format '{{{{.Replicas}}}}'")


def rotate_with_kills(manager: Host) -> None:
    """Kills the command a little later each time, until it has begun the second step."""
    for tenths in range(2, 200, 4):
        killed = (
            f"on_host timeout -s KILL {tenths / 10} /var/lib/polyfs-docker/{ROTATE}"
        )
        done = manager.attempt(killed)
        assert done.returncode in (-9, 137), done
        if "polyfs-swap" in manager.sh("docker secret ls"):
            break
    manager.refuses(ROTATE, "polyfs token revoke")
    [token] = json.loads(manager.sh("polyfs token list --json"))
    manager.sh(f"polyfs token revoke {token['id']}; {ROTATE} --keep-old")
    assert len(secret(manager)) == 2
    # As after a kill between the removal of the old secret and the creation of the new.
    manager.sh("docker secret rm polyfs")
    with ThreadPoolExecutor() as pool:
        assert all("rotated" in it for it in pool.map(manager.sh, [ROTATE] * 2))
    passed("a killed rotation is resumed, even by two commands at once")


def rotation(hosts: list[Host]) -> None:
    manager, worker = hosts
    initialise(manager)
    add([worker], manager, "worker")
    manager.sh(STACK)
    await_members(hosts)
    manager.sh("polyfs volume create shop_db; polyfs token create default")
    deploy(manager)
    worker.refuses("docker volume rm shop_db", "shop_app")
    manager.sh("docker stack rm shop")
    worker.sh("docker volume rm shop_db")

    [old] = secret(manager)
    manager.sh(f"""echo {old} | docker secret create copy -
        echo a-long-enough-passphrase | docker secret create phrase -""")
    backup = "backup schedule /out --keep 10s:2 --passphrase-file /run/secrets/phrase"
    start_client(manager, "moved", "polyfs", backup)
    start_client(manager, "forgotten", "copy", backup)
    start_client(manager, "mirror", "copy", "mirror default /out/m --state-dir /out/s")
    worker.refuses(ROTATE, "not a Swarm manager")
    manager.sh(f"{SERVICE} --name job --mode replicated-job --secret polyfs app true")
    manager.refuses(ROTATE, "one-time command")
    manager.sh("docker service rm job")
    specs = "docker service inspect -f '{{json .Spec}}' moved polyfs_agent"
    specs += " | sed 's/SecretID[^,]*//g'"
    before = manager.sh(specs)
    rotate_with_kills(manager)
    assert manager.sh(specs) == before, (before, manager.sh(specs))
    [new] = secret(manager)
    assert new != old and secret(worker) == [new]
    names = manager.sh("docker secret ls --format '{{.Name}}'").split()
    assert sorted(names) == ["copy", "phrase", "polyfs"], names
    manager.sh("polyfs volume create later")
    until("backups continue", lambda: "later" in str(manager.status()["backups"]))
    until(
        "services with a copy of the old secret stop",
        lambda: state(manager, "forgotten") == state(manager, "mirror") == "0/1",
        limit=60,
    )
    assert state(manager, "moved") == "1/1"


if __name__ == "__main__":
    with network(2) as machines:
        {"options": options, "rotation": rotation}[sys.argv[1]](machines)

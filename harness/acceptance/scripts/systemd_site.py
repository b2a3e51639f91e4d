"""Installs PolyFS and programs that write to it on systemd hosts, as the guides describe.

The guides and the stack files are those of the .deb under test.
"""

import json
import os
import shutil
from pathlib import Path

from docker_hosts import build_app
from manual import code_block
from systemd_hosts import LIMIT_SECONDS, SHARE, SystemdHost
from testkit.checks import passed
from testkit.machines import sh, until

DOCUMENTS = "usr/share/doc/polyfs"
# The hosts have no registry.
DEPLOY = "docker stack deploy --resolve-image never"
WRITER = "/share/systemd_writer.sh"
# A writer's name is its volume, its kind and, unless Swarm moves it, its host.
STACK = f"""
version: "3.8"
services:
  everywhere:
    image: app
    command: [sh, -c, 'exec {WRITER} app_shared.task-$$HOST /seed retry']
    environment: {{HOST: "{{{{.Node.Hostname}}}}", SIZE: "$SIZE"}}
    volumes: [shared:/seed, /share:/share]
    networks: [host]
    deploy: {{mode: global}}
  database:
    image: app
    command: {WRITER} app_db.task /seed exit
    volumes: [db:/seed, /share:/share]
    networks: [host]
networks:
  host: {{external: true, name: host}}
volumes:
  shared:
    driver: polyfs
    driver_opts: {{size: "$SIZE"}}
  db:
    driver: polyfs
    driver_opts: {{exclusive: "true"}}
"""
# The restart policies of the plain containers, and what each does after an error.
CONTAINERS = {"always": "exit", "unless-stopped": "retry"}
# One follows the guide. Only PolyFS keeps the other from writing to the local disk.
SERVICES = {
    "dependent": "RequiresMountsFor=/srv/web",
    "independent": "After=remote-fs.target",
}
SERVICE = f"""[Service]
ExecStart={WRITER} web.%N-%H /srv/web exit
KillMode=mixed
Restart=always
RestartSec=3
[Install]
WantedBy=multi-user.target
"""
BACKUP_TO_DIRECTORY = """
version: "3.8"
services: {schedule: {volumes: ["/share/backups:/backups"]}}
"""


def writers(hosts: list[SystemdHost]) -> set[str]:
    kinds = ["app_shared.task", *(f"data.{it}" for it in CONTAINERS)]
    kinds += [f"web.{it}" for it in SERVICES]
    return {"app_db.task"} | {f"{kind}-{it.name}" for kind in kinds for it in hosts}


def documented(page: str, heading: str, index: int = 0, /, **values: str) -> str:
    path = SHARE / "deb" / DOCUMENTS / "docs/guides" / page
    block = code_block([str(path)], heading, index, **values)
    return block.replace("docker stack deploy", DEPLOY)


def fill_share(deb: Path, image: Path) -> None:
    build_app()
    shutil.copy(deb, SHARE / "polyfs.deb")
    shutil.copy(image, SHARE / "polyfs.tar")
    shutil.copy(Path(__file__).with_name("systemd_writer.sh"), SHARE)
    sh(
        "cd share; mkdir acks backups; dpkg -x polyfs.deb deb; tar cf app.tar -C ../app ."
    )
    (SHARE / "payload").write_bytes(os.urandom(4 << 20))
    (SHARE / "app.yml").write_text(STACK)
    (SHARE / "backup.yml").write_text(BACKUP_TO_DIRECTORY)


def form_swarm(hosts: list[SystemdHost]) -> None:
    first = hosts[0]
    for host in hosts:
        # The journal keeps the logs of containers that Swarm has removed.
        settings = {"log-driver": "journald", "log-opts": {"tag": "{{.Name}}"}}
        host.write("etc/docker/daemon.json", json.dumps(settings))
        host.power_on()
    for host in hosts:
        host.await_engine()
        host.sh("""cd /share; dpkg -i polyfs.deb; docker load -i polyfs.tar
            docker tag polyfs polyfs:other; docker import app.tar app""")
    first.sh(f"docker swarm init --advertise-addr {first.address}")
    token = first.sh("docker swarm join-token -q manager")
    for host in hosts[1:]:
        host.sh(f"docker swarm join --token {token} {first.address}")


def deploy_app(manager: SystemdHost, size_bytes: int) -> None:
    manager.sh(f"SIZE={size_bytes} {DEPLOY} -c /share/app.yml app")


def deploy_backups(manager: SystemdHost) -> None:
    manager.sh(f"""echo 'a passphrase for a test' | docker secret create backup-passphrase -
        echo '# A directory needs none.' | docker secret create backup-credentials -
        cd /{DOCUMENTS}/docker/examples
        TARGET=/backups {DEPLOY} -c backup.yml -c /share/backup.yml backup""")


def start_containers(host: SystemdHost) -> None:
    for policy, on_error in CONTAINERS.items():
        flags = f"-d --name {policy} --restart {policy} --network none -v /share:/share"
        command = f"{WRITER} data.{policy}-{host.name} /data {on_error}"
        host.sh(documented("docker.md", "Volumes", IMAGE=f"{flags} app {command}"))


def start_fstab_services(host: SystemdHost, hosts: list[SystemdHost]) -> None:
    values = {
        "10.0.0.11,10.0.0.12": ",".join(it.address for it in hosts),
        "/etc/polyfs/secret": "/var/lib/polyfs-docker/secret",
    }
    host.sh(documented("packages.md", "mount and fstab", **values) + "umount /srv/web")
    host.write("etc/fstab", documented("packages.md", "mount and fstab", 1, **values))
    host.sh("systemctl daemon-reload; systemctl start srv-web.mount")
    for name, order in SERVICES.items():
        host.write(f"etc/systemd/system/{name}.service", f"[Unit]\n{order}\n{SERVICE}")
        host.sh(f"systemctl enable --now {name}")


def install(hosts: list[SystemdHost]) -> None:
    first = hosts[0]
    form_swarm(hosts)
    first.sh(f"cd /{DOCUMENTS}\n" + documented("docker.md", "Swarm"))
    for host in hosts:
        until(f"{host.name} has a healthy agent", host.agent_is_healthy, limit=LIMIT_SECONDS)
    for host in hosts:
        host.sh(documented("docker.md", "The polyfs command"))
    first.sh("polyfs volume create web")
    deploy_app(first, 10**10)
    deploy_backups(first)
    for host in hosts:
        start_containers(host)
        start_fstab_services(host, hosts)
        host.sync()
    passed("installed")

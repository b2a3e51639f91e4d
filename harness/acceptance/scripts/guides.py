"""Runs the command blocks of the guides that need no container or systemd: guides.py BINARY.

Runs in an empty directory, as the first process of new PID, mount and network namespaces.
"""

import json
import os
import sys

from closed import Machine
from manual import code_block
from testkit.checks import passed
from testkit.commands import isolate, logs_on_failure
from testkit.machines import create_switch, until

START = "getting-started"
# What a host has of its own, beside /etc and /var/lib.
DIRECTORIES = "mnt srv media root var/cache var/log"
# These lines need an engine or a remote login, and other tests run them.
ELSEWHERE = ("docker ", "ssh ")


def block(page: str, heading: str, index: int = 0, /, **values: str) -> list[str]:
    """The lines of a block, with the addresses of the switch."""
    text = code_block([f"{page}.md"], heading, index, **values).replace("10.0.0.", "10.77.0.")
    return [line for line in text.splitlines() if not line.startswith(ELSEWHERE)]


def follow(host: Machine, page: str, heading: str, index: int = 0, /, **values: str) -> str:
    text = host.sh("\n".join(block(page, heading, index, **values)))
    passed(f"{page}: {heading}")
    return text


def serve(host: Machine, name: str, lines: list[str], ready: str) -> None:
    """The last line stays in the foreground."""
    host.spawn(name, "\n".join([*lines[:-1], f"exec {lines[-1]}"]))
    if ready:
        host.await_line(name, ready)


def boot(number: int) -> Machine:
    host = Machine(number, sys.argv[1])
    host.variables["HOME"] = "/root"
    host.sh(f"for it in {DIRECTORIES}; do mkdir -p own/$it; mount --bind own/$it /$it; done")
    return host


def grow(hosts: list[Machine]) -> None:
    """One machine becomes a permanent cluster of three, and keeps its file."""
    first, *others = hosts
    serve(first, "up", block(START, "One machine"), "mounted")
    first.sh("echo kept >/mnt/polyfs/file; polyfs umount /mnt/polyfs")
    assert first.servers["up"].wait(120) == 0, first.log("up")
    up, node = block(START, "From one machine to three")
    serve(first, "up", [up], "mounted")
    for host in others:
        first.copy_secret(host)
        serve(host, "node", [node.replace("10.77.0.12", host.address)], "ready")
    first.variables["POLYFS_WAYPOINT"] = first.address
    first.await_health(3)
    first.stop("up")
    export, node = block(START, "A cluster", 1)
    for host in others:
        host.stop("node")
    for host in hosts:
        host.variables["POLYFS_WAYPOINT"] = export.partition("=")[2]
        serve(host, "node", [export, node.replace("10.77.0.11", host.address)], "")
    first.await_health(3)
    follow(others[0], START, "A cluster", 2)
    assert others[0].sh("cat /mnt/polyfs/file") == "kept"


def keep_data(host: Machine) -> None:
    """Volumes, snapshots, backups and mirrors."""
    follow(host, "volumes", "Volumes")
    follow(host, "volumes", "Databases")
    follow(host, "volumes", "Deferred metadata")
    host.sh("""mkdir -p /srv/shop /mnt/db/etc/app; echo item >/srv/shop/list; polyfs volume create wal
        echo old | tee /mnt/db/config.yml >/mnt/db/etc/app/app.conf; polyfs sync /mnt/db""")
    follow(host, "volumes", "Import and export")
    assert host.sh("cat /srv/copy/config.yml; zstd -dc db.tar.zst | tar -xO --wildcards '*.yml'") == "old\nold"

    follow(host, "snapshots", "Snapshots and clones")
    host.sh("echo new >/mnt/db/config.yml")
    follow(host, "snapshots", "Getting a file back")
    follow(host, "snapshots", "Getting a file back", 1)
    assert host.sh("cat restored/config.yml /mnt/{old,db}/config.yml; rm -r restored") == "old\nold\nold"
    follow(host, "snapshots", "Schedules")
    follow(host, "snapshots", "Clones")
    host.sh("echo new >/mnt/db/config.yml; polyfs umount /mnt/old; polyfs umount /mnt/db")
    follow(host, "snapshots", "Restore")
    assert host.sh("polyfs volume export db | tar -xO --wildcards '*.yml'") == "old"

    follow(host, "backups", "Backups", **{"s3://backups": "/srv"})
    restore = block("backups", "Restore", TARGET="/srv/polyfs --passphrase-file passphrase")
    host.sh("\n".join(line for line in restore if "--stack" not in line))
    assert host.sh("cat app.conf restored/etc/app/app.conf") == "old\nold"
    follow(host, "mirrors", "Mirroring a database")
    assert host.sh("cat /srv/backup/db-*/config.yml") == "old"
    follow(host, "operating", "Mounts")
    follow(host, "volumes", "Removing a volume")


def share(host: Machine, guest: Machine) -> None:
    """A machine without the secret reads one volume, until its token is revoked."""
    create, mount, listing, revoke = block("security", "Tokens", HOST=host.address)
    host.sh(f"polyfs volume import uploads /srv/shop; {create}\ncp uploads.token {guest.home}")
    assert guest.sh(f"mkdir /mnt/uploads; {mount.partition('#')[0]} --daemon >/dev/null; cat /mnt/uploads/list") == "item"
    assert guest.attempt("touch /mnt/uploads/new").returncode
    [token] = json.loads(host.sh(f"{listing} --json"))
    host.sh(f"{revoke.rpartition(' ')[0]} {token['id']}")
    until("a revoked token reads nothing", lambda: guest.attempt("cat /mnt/uploads/list").returncode)


def operate(host: Machine, added: Machine) -> None:
    """An encrypted node replaces a plain one."""
    host.copy_secret(added)
    added.sh("mkdir /media/keys")
    lines = block("encryption", "By hand", w1=host.address, **{"10.0.0.11": added.address})
    serve(added, "node", lines, "ready")
    host.await_health(4)
    assert "encrypted" in host.sh("polyfs status")
    follow(host, "operating", "Stopping", HOST=added.name)
    follow(host, "operating", "Adding and removing nodes")
    follow(host, "operating", "Checking health")


def main() -> None:
    isolate()
    os.umask(0o022)
    create_switch()
    with logs_on_failure("host*/*.log", 5):
        *hosts, fourth = map(boot, range(11, 15))
        grow(hosts)
        keep_data(hosts[0])
        share(hosts[0], fourth)
        operate(hosts[0], fourth)


main()

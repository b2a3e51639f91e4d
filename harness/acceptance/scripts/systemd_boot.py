"""Boots a host with the packaged units, late disks and fstab mounts: systemd_boot.py DEB TREE.

Runs in an empty directory, as the first process of new PID, mount and network namespaces.
"""

import os
import shutil
import sys
import time
from pathlib import Path

from systemd_hosts import SHARE, SystemdHost, network
from testkit.checks import passed
from testkit.machines import sh, until

DEB, TREE = map(Path, sys.argv[1:])
FSTAB = """/share/a /disks/a none bind,noauto
/share/b /disks/b none bind,noauto
none /ram ramfs defaults
10.77.0.1 /srv/old-line polyfs _netdev,nofail,timeout=never
10.77.0.1 /srv/limited polyfs _netdev,wait=1
10.77.0.1 /ram/web polyfs _netdev,nofail
"""
POINTS = "/srv/old-line", "/srv/limited", "/ram/web", "/ram/unit"
DEPENDENT = """[Unit]
RequiresMountsFor=/srv/old-line /ram/web
Requires=polyfs-mount@ram-unit.service
After=polyfs-mount@ram-unit.service
[Service]
ExecStart=touch /srv/old-line/started
[Install]
WantedBy=multi-user.target
"""
# It has no order relative to the mounts or the network, and writes late in its stop.
WRITER = """[Service]
WorkingDirectory=/srv/old-line
ExecStart=sleep infinity
ExecStop=sh -ec 'sleep 4; head -c 3000000 /dev/zero | tee last >/srv/limited/other'
"""
SETTINGS = """POLYFS_ADVERTISE=10.77.0.1
POLYFS_WAYPOINT=10.77.0.1
POLYFS_OPTIONS=--serve-waypoint --capacity 1GiB
POLYFS_DATA=/disks/a,/disks/b
POLYFS_NO_SECRET=1
"""


def boot(host: SystemdHost) -> None:
    host.power_on()
    until("logins work", lambda: host.poll("systemctl is-active systemd-user-sessions"))


def install(host: SystemdHost) -> None:
    sh(f"cd {host.root}/etc/systemd/system; rm */{{docker,containerd}}.*")
    boot(host)
    host.sh("dpkg -i /share/polyfs.deb; mkdir -p /{share,disks}/{a,b}")
    units = "etc/systemd/system"
    host.write("etc/fstab", FSTAB)
    host.write("etc/polyfs/node.env", SETTINGS)
    host.write("etc/polyfs/mount.env", "POLYFS_WAYPOINT=10.77.0.1\n")
    host.write(f"{units}/dependent.service", DEPENDENT)
    host.write(f"{units}/writer.service", WRITER)
    paths = "[Service]\nReadWritePaths=-/disks/a -/disks/b\n"
    host.write(f"{units}/polyfs-node.service.d/disks.conf", paths)
    host.sh("""systemctl enable polyfs-node dependent
        mount /disks/a; mount /disks/b; systemctl start polyfs-node""")
    await_nodes(host)
    host.shut_down()


def await_nodes(host: SystemdHost) -> None:
    status = "polyfs status --waypoint 10.77.0.1 --json"
    until("both disks serve", lambda: host.attempt(status).stdout.count('"alive"') == 2)


def await_mounts(host: SystemdHost) -> None:
    files = " ".join(f"{point}/started" for point in POINTS)
    until("all are mounted, and the service ran", lambda: host.poll(f"ls {files}"))


def run(host: SystemdHost) -> None:
    install(host)
    boot(host)
    time.sleep(100)  # Longer than systemd's limit for a mount.
    for point in POINTS:
        host.sh(f"test -d {point}; ! touch {point}/stray")
    host.sh("mount /disks/a")
    until("the first disk starts", lambda: host.poll("ss -Htln sport 7791 | grep ."))
    host.sh("mount /disks/b")
    await_nodes(host)
    await_mounts(host)
    report = host.attempt("polyfs doctor").stdout
    assert report.count("is unsafe") == 1 and "limited, is unsafe" in report, report
    host.sh("""systemctl restart ram-web.mount; umount /ram/web; sleep 2
        systemctl start ram-web.mount writer; ls /ram/web/started""")
    host.shut_down()

    boot(host)
    host.shut_down()
    passed("mounts that still wait do not block a shutdown")
    boot(host)
    host.sh("mount /disks/a; mount /disks/b")
    await_mounts(host)
    assert host.sh("cat /srv/limited/{last,other} | wc -c") == "6000000"
    passed("the last writes of a service are saved at shutdown")

    # The writer's close() waits for the cluster, which keeps the mount in use.
    host.sh("""exec &>/dev/null; cd /srv/old-line; exec 3> >(exec cat >lost)
        echo first >&3; until [ -s lost ]; do sleep 0.1; done
        systemctl stop polyfs-node; echo second >&3; sleep 1""")
    host.shut_down()
    host.save_logs(TREE)
    journal = (host.home / "log/journal.log").read_text()
    assert "write these files again: /srv/old-line/lost" in journal
    assert "ordering cycle" not in journal
    passed("a loss at shutdown is in the journal")


if __name__ == "__main__":
    os.umask(0o022)
    SHARE.mkdir()
    shutil.copy(DEB, SHARE / "polyfs.deb")
    with network(1, TREE) as hosts:
        run(hosts[0])

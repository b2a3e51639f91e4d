"""The packaged units are closed with their default settings: closed_packages.py DEB TREE."""

import os
import shutil
import sys
from pathlib import Path

from strangers import PRIVATE, check_closed
from systemd_hosts import SHARE, SystemdHost, network
from testkit.machines import sh, until

UNITS = "polyfs-node", "polyfs-waypoint"


def run(host: SystemdHost) -> None:
    sh(f"cd {host.root}/etc/systemd/system; rm */{{docker,containerd}}.*")
    host.power_on()
    until("logins work", lambda: host.poll("systemctl is-active systemd-user-sessions"))
    host.sh("dpkg -i /share/polyfs.deb")
    shutil.copy(host.root / "usr/bin/polyfs", "polyfs")
    waypoint = f"POLYFS_WAYPOINT={host.address}\n"
    host.write("etc/polyfs/node.env", f"{waypoint}POLYFS_ADVERTISE={host.address}\n")
    host.write("etc/polyfs/mount.env", waypoint)
    for unit in UNITS:
        host.sh(f"systemctl start {unit}")
    advice = "journalctl -o cat | grep -c 'secret new > /etc/polyfs/secret'"
    until("they refuse to start", lambda: int(host.poll(advice) or 0) >= len(UNITS))
    assert not host.sh("ss -Htln sport 7790 or sport 7791")
    host.sh(f"""polyfs secret new >/etc/polyfs/secret; systemctl start polyfs-mount@srv-m
        umask 077; echo {PRIVATE} >/srv/m/{PRIVATE}; sync /srv/m/{PRIVATE}
        polyfs volume create {PRIVATE}""")
    check_closed("the package", host.pid, host.address)


if __name__ == "__main__":
    os.umask(0o022)
    SHARE.mkdir()
    shutil.copy(sys.argv[1], SHARE / "polyfs.deb")
    with network(1, Path(sys.argv[2])) as hosts:
        run(hosts[0])

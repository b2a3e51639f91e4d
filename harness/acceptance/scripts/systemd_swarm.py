"""Runs seeded faults on three hosts with systemd and Swarm, while programs write to volumes."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

from systemd_checks import check
from systemd_faults import FAULTS, log
from systemd_hosts import SHARE, SystemdHost, network
from systemd_site import fill_share, install

SCRIPT = Path(__file__).resolve()
CACHE = Path(os.environ.get("POLYFS_CACHE", "/var/tmp/polyfs-tools")).resolve()
TREE = CACHE / "systemd-root"
STATE = """set +e; exec 2>&1; cat /proc/1/mountinfo; ps -ef --forest
    for command in 'systemctl --failed' 'systemctl list-jobs' 'docker ps -a' 'docker plugin ls' \
        'docker stack ps --no-trunc app' 'polyfs status'; do timeout 20 $command; done"""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--packages", type=Path, required=True, help="from `cargo xtask package`"
    )
    parser.add_argument("--seed", type=int, default=Random().getrandbits(32))
    parser.add_argument(
        "--seconds", type=int, default=0, help="repeat the faults for this long"
    )
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    for name, pattern in ("deb", "polyfs_*.deb"), ("image", "polyfs-*-image.tar"):
        found = list(arguments.packages.glob(pattern))
        if len(found) != 1:
            parser.error(f"{arguments.packages} must have exactly one {pattern}")
        setattr(arguments, name, found[0])
    if os.geteuid():
        parser.error("the hosts need root")
    return arguments


def schedule(faults: list[str], seconds: int, rng: Random) -> Iterator[str]:
    """Every fault once, and then further rounds until the time is over."""
    deadline = time.monotonic() + seconds
    yield from rng.sample(faults, len(faults))
    while True:
        for fault in rng.sample(faults, len(faults)):
            if time.monotonic() >= deadline:
                return
            yield fault


def run(hosts: list[SystemdHost], arguments: argparse.Namespace) -> None:
    rng = Random(arguments.seed)
    install(hosts)
    check(hosts)
    for fault in schedule(arguments.faults, arguments.seconds, rng):
        order = rng.sample(hosts, len(hosts))
        log(f"{fault}, from {order[0].name}")
        FAULTS[fault](order, rng)
        check(hosts)


def run_isolated(arguments: argparse.Namespace) -> None:
    os.umask(0o022)
    SHARE.mkdir()
    fill_share(arguments.deb, arguments.image)
    with network(3, TREE) as hosts:
        try:
            run(hosts, arguments)
        except Exception:
            for host in hosts:
                if host.pid:
                    (host.home / "log/state.log").write_text(host.attempt(STATE).stdout)
            raise


def isolate(arguments: argparse.Namespace) -> None:
    """Runs this script again in new namespaces, and in a directory that a failure leaves."""
    if not TREE.is_dir():
        fetch = SCRIPT.parents[2] / "tooling/scripts/fetch-systemd-root.sh"
        subprocess.run(["bash", str(fetch), str(TREE)], check=True)
    work = Path(tempfile.mkdtemp(prefix="polyfs-hosts-", dir="/var/tmp"))
    log(f"seed {arguments.seed}, in {work}")
    command = ["bash", "-o", "pipefail", "-c", '"$@" 2>&1 | tee test.log', "bash"]
    command += ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    command += [sys.executable, "-B", str(SCRIPT), *sys.argv[1:], "--isolated"]
    command += [
        f"--seed={arguments.seed}",
        f"--packages={arguments.packages.resolve()}",
    ]
    environment = os.environ | {"POLYFS_CACHE": str(CACHE), "POLYFS_DOCKER_ROOT": ""}
    try:
        done = subprocess.run(command, cwd=work, env=environment, check=False)
    finally:
        for disk in work.glob("host*/disk.img"):
            disk.unlink()
    if done.returncode:
        sys.exit(f"seed {arguments.seed} failed; see test.log and host*/log in {work}")
    shutil.rmtree(work)
    log(f"seed {arguments.seed} passed")


if __name__ == "__main__":
    ARGUMENTS = parse_arguments()
    (run_isolated if ARGUMENTS.isolated else isolate)(ARGUMENTS)

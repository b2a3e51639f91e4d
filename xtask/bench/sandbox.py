"""Repeats the command in new network, mount and PID namespaces, so that no process, mount or port outlives it."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

import testkit

from . import packages
from .commands import progress, run

HOME_VARIABLE = "POLYFS_BENCH_HOME"


def enter(disk: Path, needs: Iterable[str]) -> Path:
    """Returns an empty work directory on `disk`, inside the namespaces. The process outside exits here.

    `needs` are keys of `packages.DEBIAN`; other names are ignored.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    wanted = sorted(set(needs) & packages.DEBIAN.keys())
    if HOME_VARIABLE not in os.environ:
        for name in wanted:
            packages.fetch(name)
        sys.exit(supervise(disk))
    home = Path(os.environ[HOME_VARIABLE])
    run("ip", "link", "set", "lo", "up")
    # Some servers write to these whatever their options are.
    (home / "log").mkdir()
    run("mount", "--bind", home / "log", "/var/log")
    run("mount", "-t", "tmpfs", "run", "/run")
    if wanted:
        layers = ":".join([*(f"{packages.tree(name)}/usr" for name in wanted), "/usr"])
        run("mount", "-t", "overlay", "-o", f"lowerdir={layers}", "programs", "/usr")
    return home


def supervise(disk: Path) -> int:
    home = Path(tempfile.mkdtemp(prefix="polyfs-bench-", dir=disk)).resolve()
    home.chmod(0o755)
    # Settings in the environment would point the mounts at another cluster.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("POLYFS_", "CEPH_", "PG"))}
    environment |= {
        HOME_VARIABLE: str(home),
        # Nothing is read from the machine's default places, or left there.
        "POLYFS_NO_SECRET": "1",
        "POLYFS_WAYPOINT_STATE": "/dev/null",
        "POLYFS_CACHE": str(packages.CACHE),
        "PATH": f"{os.environ['PATH']}:/usr/sbin:{packages.CACHE}/bin",
        "PYTHONPATH": f"{Path(__file__).parents[1]}:{Path(testkit.__file__).parents[1]}",
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    unshare = ["unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
    status = 1
    try:
        command = [*unshare, sys.executable, "-m", "bench", *sys.argv[1:]]
        status = subprocess.run(command, env=environment, check=False).returncode
    finally:
        progress(f"deleting {home}")
        for entry in home.iterdir():
            if entry.name != "log" or status == 0:
                shutil.rmtree(entry, ignore_errors=True)
        if any(home.iterdir()):
            progress(f"the servers' logs are in {home}/log")
        else:
            home.rmdir()
    return status

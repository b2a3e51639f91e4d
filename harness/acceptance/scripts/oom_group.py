"""Runs the host pod's supervisor in a v2 cgroup that is set up as kubelet does, and exhausts its memory.

It installs in /state, so it is only for the guests of `cargo xtask nightly kernels`.
"""

import json
import socket
import subprocess
from pathlib import Path
from typing import Any

from testkit.checks import Poller

GROUP = Path("/sys/fs/cgroup/host")
ENTER = f"echo 0 >{GROUP}/cgroup.procs; exec"
INSTALL = f"""
mount -t cgroup2 none {GROUP.parent}
echo +memory +pids >{GROUP.parent}/cgroup.subtree_control
mkdir {GROUP} /state
echo 1 >{GROUP}/memory.oom.group
mount -t tmpfs -o size=2g none /state
mkdir -p /state/runtime/bin
ln -s /polyfs /state/runtime/bin
touch /etc/polyfs-runtime /state/mount.toml
umask 077
/polyfs secret new >/state/secret
"""
until = Poller(300, 1)


def acquire(is_read_only: bool) -> Any:
    source = {"volume": "default", "is_read_only": is_read_only}
    with socket.socket(socket.AF_UNIX) as control:
        control.connect("/state/control.sock")
        control.sendall(json.dumps({"acquire": source}).encode())
        control.shutdown(socket.SHUT_WR)
        return json.load(control.makefile())


def members() -> set[str]:
    return set((GROUP / "cgroup.procs").read_text().split())


def find(pattern: str) -> set[str]:
    found = subprocess.check_output(["pgrep", "-f", pattern], text=True)
    return members() & set(found.split())


def exhaust_memory() -> None:
    used = int((GROUP / "memory.current").read_text())
    (GROUP / "memory.max").write_text(str(used + (100 << 20)))
    hog = subprocess.run(
        f"{ENTER} choom -n 500 tail /dev/zero", shell=True, check=False
    )
    assert hog.returncode == -9, hog
    (GROUP / "memory.max").write_text("max")


def check() -> None:
    until("the host joins", Path("/state/joined").exists)
    until("a mount", lambda: acquire(False)["mounts"])
    Path("/state/pod").mkdir()
    path = acquire(False)["mounts"][0]["path"]
    subprocess.run(["mount", "--bind", path, "/state/pod"], check=True)
    subprocess.run(
        "echo kept >/state/pod/file; sync /state/pod/file", shell=True, check=True
    )

    (worker,) = find("^polyfs-worker")
    others = find("polyfs (kubernetes|node|waypoint|mount) ")
    Path(f"/proc/{worker}/oom_score_adj").write_text("1000")
    exhaust_memory()
    assert worker not in members() and len(others & members()) == 4, others
    assert Path("/state/pod/file").read_text() == "kept\n"

    (GROUP / "pids.max").write_text((GROUP / "pids.current").read_text())
    assert "podPidsLimit" in acquire(True)["error"]


def main() -> None:
    assert Path("/guest.sh").exists(), __doc__
    subprocess.run(["sh", "-ec", INSTALL], check=True)
    # Without the supervisor, the kernel kills a bystander too.
    bystander = subprocess.Popen(f"{ENTER} sleep 600", shell=True)
    until("the bystander starts", members)
    exhaust_memory()
    assert bystander.wait(60) == -9

    settings = {"address": "127.0.0.1", "waypoints": ["127.0.0.1"], "bootstrap": True}
    Path("/state/settings.json").write_text(json.dumps(settings))
    host = subprocess.Popen(
        f"{ENTER} /state/runtime/bin/polyfs kubernetes host", shell=True
    )
    try:
        check()
    finally:
        host.terminate()
        host.wait(300)
        subprocess.run(
            "umount -l /state; rm /etc/polyfs-runtime", shell=True, check=True
        )


if __name__ == "__main__":
    main()

"""Restarts, then replaces, each machine under PostgreSQL: rolling.py CASE BINARY.

It waits only for `polyfs node ok-to-stop`. One machine is behind a slow link. Runs
as the first process of new PID, mount and network namespaces.
"""

import glob
import json
import os
import shutil
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from sys import argv
from threading import Event

from testkit.checks import passed
from testkit.commands import Process, isolate, kill, logs_on_failure, sh, spawn

BINARY = argv[2]
MACHINES = 3, 1, 2
SLOW_LINK = "tbf rate 10mbit burst 32kb latency 100ms"
POSTGRES = "runuser -u postgres -- " + max(glob.glob("/usr/lib/postgresql/*/bin/"))


def sql(query: str) -> str:
    return sh(f"cd /; {POSTGRES}psql -h /run/db -Atc '{query}'").strip()


def boot(machine: int) -> Process:
    Path(f"boot{machine}").write_text(f"{uuid.uuid4()}\n")
    return spawn(
        "sh",
        "-c",
        f"exec ip netns exec h{machine} sh -c '"
        f"mount --bind boot{machine} /proc/sys/kernel/random/boot_id && exec {BINARY} "
        f"node --data n{machine} --listen 10.9.0.{machine} --serve-waypoint'",
    )


def set_up_network() -> None:
    sh("""mount -t tmpfs none /run; ip link add lan up type bridge
        ip address add 10.9.0.9/24 dev lan""")
    for it in MACHINES:
        sh(f"""ip netns add h{it}
            ip link add v{it} up master lan type veth peer name eth0 netns h{it}
            ip -n h{it} address add 10.9.0.{it}/24 dev eth0
            ip -n h{it} link set eth0 up; ip -n h{it} link set lo up""")
    os.environ["POLYFS_WAYPOINT"] = ",".join(f"10.9.0.{it}" for it in MACHINES)


def start_postgres() -> None:
    sh("mkdir /run/m /run/db")
    mount = spawn(BINARY, "mount", "/run/m", "--wait", "60s")
    while not os.path.ismount("/run/m"):
        assert mount.poll() is None, "the mount failed"
        time.sleep(0.2)
    sh(f"""cd /; mkdir /run/m/db; chown postgres /run/m/db /run/db
        {POSTGRES}initdb -D /run/m/db -A trust --data-checksums --wal-segsize=1
        {POSTGRES}pg_ctl -D /run/m/db -l /run/db/log -w start \
            -o '-k /run/db -c shared_buffers=8MB -c max_wal_size=16MB'
        {POSTGRES}pgbench -h /run/db -i -s 1 -q postgres 2>&1""")


def run_load(done: Event) -> int:
    """Returns the number of commits."""
    commits = 0
    while not done.is_set():
        sh(f"cd /; {POSTGRES}pgbench -h /run/db -n -c 2 -t 20 -R 20 postgres")
        commits += 40
    return commits


def wait_until_dispensable(machine: int) -> None:
    began = time.monotonic()
    ids: list[int] = []
    while not ids:
        nodes = json.loads(sh(f"{BINARY} status --json || true"))["nodes"]
        ids = [it["id"] for it in nodes if it["address"] == f"10.9.0.{machine}:7791"]
    sh(f"{BINARY} node ok-to-stop {max(ids)} --wait 2>&1")
    passed(f"machine {machine} may stop after {time.monotonic() - began:.0f} s")


def roll(nodes: dict[int, Process]) -> None:
    for replaces in False, True:
        for machine in MACHINES:
            wait_until_dispensable(machine)
            kill(nodes[machine])
            sql("update pgbench_accounts set filler = filler where aid < 20000")
            sql("checkpoint")
            if replaces:
                shutil.rmtree(f"n{machine}")
            nodes[machine] = boot(machine)
    wait_until_dispensable(MACHINES[0])


def main() -> None:
    isolate()
    set_up_network()
    nodes = {machine: boot(machine) for machine in MACHINES}
    start_postgres()
    sh(f"tc qdisc add dev v{MACHINES[0]} root {SLOW_LINK}")
    done = Event()
    with ThreadPoolExecutor() as pool:
        load = pool.submit(run_load, done)
        try:
            roll(nodes)
        finally:
            done.set()
    assert int(sql("select count(*) from pgbench_history")) == load.result()
    log = Path("/run/db/log").read_text()
    assert not any(it in log for it in ("ERROR", "FATAL", "PANIC")), log
    sh(f"""cd /; {POSTGRES}pg_ctl -D /run/m/db -t 200 -w stop
        {POSTGRES}pg_checksums -D /run/m/db; {BINARY} fsck""")
    passed(f"{load.result()} commits without a failed call")


with logs_on_failure("log /run/db/log", 30):
    main()

"""Checks the monitoring of three nodes and the mounts m1 and m2 of volume web. Kills the first two nodes.

Usage: metrics.py POLYFS PROMETHEUS_BIN REPOSITORY PROMETHEUS_ADDRESS HTTP_ADDRESS=PID...
"""

import contextlib
import fcntl
import json
import mmap
import os
import re
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

from testkit.checks import Poller
from testkit.commands import run

POLYFS, TOOLS, REPOSITORY, PROMETHEUS = sys.argv[1:5]
NODES = [word.split("=")[0] for word in sys.argv[5:]]
PIDS = [int(word.split("=")[1]) for word in sys.argv[5:]]
RULES = Path(REPOSITORY, "contrib/monitoring/alerts.yml")
DASHBOARD = RULES.with_name("grafana-dashboard.json")
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
SIZE = 1 << 20
until = Poller(90, 0.3)


def scrape(node: int, suffix: str = "") -> str:
    login = {"Authorization": "Bearer " + Path("login").read_text().strip()}
    with HTTP.open(
        urllib.request.Request(f"http://{NODES[node]}/metrics{suffix}", headers=login)
    ) as response:
        return str(response.read().decode())


def query(expression: str) -> Any:
    try:
        with HTTP.open(
            f"http://{PROMETHEUS}/api/v1/query?query={urllib.parse.quote(expression)}"
        ) as response:
            return json.load(response)["data"]["result"]
    except urllib.error.URLError:
        return None


def expect(expression: str) -> None:
    until(expression, lambda: query(expression))


def top() -> Any:
    return json.loads(run(POLYFS, "top", "--json"))


def write() -> None:
    with open("m1/data", "wb", buffering=0) as file:
        file.write(os.urandom(SIZE))
        os.fsync(file)


def backup_rule_test() -> dict[str, Any]:
    """Only late and failing backups fire, also before the first has finished."""
    states = {"fresh": (5, 0), "late": (20, 0), "failing": (5, 1), "never": ("_", 1)}
    series = [
        {"series": f'polyfs_backup_{name}{{volume="{volume}"}}', "values": f"{it}x20"}
        for volume, (age, failing) in states.items()
        for name, it in [
            ("age_seconds", age),
            ("age_limit_seconds", 10),
            ("failing", failing),
        ]
    ]
    firing = (
        'count by (volume) (ALERTS{alertname="PolyFSBackupBehind",alertstate="firing"})'
    )
    samples = [
        {"labels": f'{{volume="{it}"}}', "value": 1} for it in states if it != "fresh"
    ]
    expected = {"expr": firing, "eval_time": "19m", "exp_samples": samples}
    return {"interval": "1m", "input_series": series, "promql_expr_test": [expected]}


def check_rules() -> None:
    """Each alert fires on series that show its problem."""
    sync = "node_disk_sync_duration_seconds_bucket"
    values = {
        "0x40": "cluster_node_up cluster_master_reachable node_free_bytes "
        + sync
        + '{le="1"}',
        "1x40": "cluster_unavailable_groups cluster_repair_backlog_groups node_capacity_bytes node_disk_stalled "
        "cluster_lost_blocks cluster_degraded_blocks backup_age_limit_seconds node_slow mount_stuck_seconds cluster_problems "
        'node_info node_leaders volume_files volume_quota_files mirror_running cluster_mounts{job="other"}',
        "0+99x40": "node_damaged_replicas_total node_elections_total mirror_lag_seconds mount_io_errors_total "
        "backup_age_seconds mount_write_losses_total mount_oldest_operation_seconds "
        + sync
        + '{le="+Inf"}',
    }
    series = [
        {"series": f"polyfs_{name}", "values": it}
        for it, names in values.items()
        for name in names.split()
    ]
    series.append({"series": "up", "values": "0x40"})
    firing = (
        'count(count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[1h])))'
    )
    samples = [{"labels": "{}", "value": RULES.read_text().count("- alert:")}]
    expected = {"expr": firing, "eval_time": "55m", "exp_samples": samples}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [expected]}
    Path("rules-test.yml").write_text(
        json.dumps({"rule_files": [str(RULES)], "tests": [test, backup_rule_test()]})
    )
    run(f"{TOOLS}/promtool", "check", "rules", "--lint-fatal", str(RULES))
    run(f"{TOOLS}/promtool", "test", "rules", "rules-test.yml")


def check_values() -> None:
    write()
    assert len(Path("m2/data").read_bytes()) == SIZE
    Path("copy").mkdir()
    run(POLYFS, "volume", "set", "web", "--files", "1000", "--snapshot-limit", "1GiB")
    run(
        POLYFS,
        "mirror",
        "web",
        os.path.abspath("copy"),
        "--once",
        "--state-dir",
        os.path.abspath("state"),
    )
    run(POLYFS, "backup", "create", "web", "backups", "--passphrase-file=-", text="a")
    expect(
        f'polyfs_mount_written_bytes_total{{mountpoint=~".*/m1",volume="web"}} == {SIZE}'
    )
    expect(
        f'polyfs_mount_read_bytes_total{{mountpoint=~".*/m2",volume="web"}} >= {SIZE}'
    )
    expect('polyfs_mount_operation_duration_seconds_count{operation="fsync"} == 1')
    expect(f"sum(polyfs_node_written_bytes_total) >= {SIZE}")
    expect(f"sum(polyfs_node_read_bytes_total) >= {SIZE}")
    expect(f'polyfs_volume_used_bytes{{volume="web"}} >= {SIZE}')
    expect("polyfs_volume_quota_bytes == 2^30")
    run(POLYFS, "kubernetes", "set-claim", "web", "shop/web")
    expect(
        'polyfs_volume_files * on (instance, volume) group_left (claim) polyfs_volume_claim_info{claim="shop/web"}'
    )
    expect("polyfs_volume_snapshot_limit_bytes == 2^30")
    expect(f'polyfs_cluster_used_bytes{{kind="files"}} >= {SIZE}')
    expect("polyfs_node_disk_sync_duration_seconds_sum > 0")
    expect("polyfs_node_elections_total > 0")
    expect("polyfs_cluster_repair_backlog_groups > 0")
    expect("polyfs_mirror_lag_seconds > 0")
    expect("polyfs_backup_age_seconds < polyfs_backup_age_limit_seconds")


def check_loss() -> None:
    """A mount loses a write in a crash of its worker and exits, too soon for its own counter to be scraped."""
    Path("m3").mkdir()
    mount = [POLYFS, "mount", "m3", "--volume", "web"]
    with (
        open("m3.log", "w") as log,
        subprocess.Popen(mount, stdout=log, stderr=log) as keeper,
    ):
        try:
            until("the mount", lambda: os.path.ismount("m3"))
            children = Path(f"/proc/{keeper.pid}/task/{keeper.pid}/children")
            worker = max(
                children.read_text().split(),
                key=lambda it: len(os.listdir(f"/proc/{it}/task")),
            )
            # Write-back may have saved the data on a busy machine, but the store through the mapping is always lost.
            with contextlib.suppress(OSError), open("m3/lost", "w+b", 0) as file:
                file.write(b"x" * 100000)
                with mmap.mmap(file.fileno(), 0) as mapping:
                    mapping[0] = 1
                    os.kill(int(worker), signal.SIGKILL)
                    mapping.flush()
        finally:
            keeper.terminate()
    expect('ALERTS{alertname="PolyFSWritesLost",volume="web",mountpoint=~".*/m3"}')


def check_names() -> None:
    """The manual lists every metric, and the rules and panels use only existing ones."""
    until("a complete scrape", lambda: "polyfs_mirror_lag_seconds" in scrape(2))
    text, manual = scrape(2), Path(REPOSITORY, "docs/reference/metrics.md").read_text()
    run(f"{TOOLS}/promtool", "check", "metrics", text=text)
    for name in re.findall(r"# TYPE polyfs_[a-z]+_(\w+)", text):
        assert f"`{name}`" in manual, name
    for name in set(
        re.findall(r"polyfs_\w+", RULES.read_text() + DASHBOARD.read_text())
    ):
        # No call is stuck here.
        if name != "polyfs_mount_stuck_seconds":
            expect(name)
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        for target in panel["targets"]:
            expect(
                target["expr"]
                .replace("$job", "polyfs")
                .replace("$__rate_interval", "1m")
            )
    assert set(re.findall(r"polyfs_([a-z]+)", scrape(2, "?scope=node"))) == {"node"}


def check_top() -> None:
    def is_busy() -> bool:
        write()
        return any(
            it["name"] == "web" and it["write_bytes_per_second"] > 0
            for it in top()["volumes"]
        )

    def holders() -> list[int]:
        return [holder["pid"] for lock in top()["locks"] for holder in lock["holders"]]

    def retry() -> bool:
        assert subprocess.call(["flock", "--nonblock", f"m2/{name}", "true"]) == 1
        return holders() == [os.getpid()]

    until("top shows writes", is_busy)
    name = "db\x1b[2J"
    with open(f"m1/{name}", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        until("top shows a lock that a program polls", retry)
        until("top omits an uncontended lock", lambda: not top()["locks"])
        waiter = subprocess.Popen(["flock", f"m2/{name}", "true"])
        row = rf"db\\x1b\[2J +python3\[{os.getpid()}\] on \S+/m1 +flock\[{waiter.pid}\] on \S+/m2"
        until(
            "top shows the holder and the waiter",
            lambda: re.search(row, run(POLYFS, "top")),
        )
    assert waiter.wait() == 0


def check() -> None:
    expect('count(polyfs_cluster_health{state="ok"} == 1) == 3')
    assert query('ALERTS{alertstate="firing"}') == []
    victim = re.findall(r'node="(\w+)"', scrape(0, "?scope=node"))[0]
    os.kill(PIDS[0], signal.SIGKILL)
    killed = time.time()
    check_values()
    check_loss()
    check_names()
    check_top()
    firing = 'ALERTS{alertname="PolyFSNodeDown",alertstate="firing"}'
    expect(firing)
    delay = f"min_over_time(timestamp({firing})[10m:1s]) - {killed}"
    expect(delay)
    print(query(delay)[0]["value"][1])
    assert [it["metric"]["node"] for it in query(firing)] == [victim]
    os.kill(PIDS[1], signal.SIGKILL)
    expect('ALERTS{alertname="PolyFSNoQuorum"}')
    until("both mounts report without a quorum", lambda: len(top()["mounts"]) == 2)


def main() -> None:
    Path("login").write_text(run(POLYFS, "console", "--valid-for", "1y"))
    job = {
        "job_name": "polyfs",
        "authorization": {"credentials_file": "login"},
        "static_configs": [{"targets": NODES}],
    }
    intervals = {"scrape_interval": "4s", "evaluation_interval": "1s"}
    config = {"global": intervals, "rule_files": [str(RULES)], "scrape_configs": [job]}
    Path("prometheus.yml").write_text(json.dumps(config))
    check_rules()
    flags = [
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=tsdb",
        f"--web.listen-address={PROMETHEUS}",
    ]
    with (
        open("prometheus.log", "w") as log,
        subprocess.Popen([f"{TOOLS}/prometheus", *flags], stderr=log) as server,
    ):
        try:
            check()
        finally:
            server.kill()


main()

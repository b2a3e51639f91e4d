"""The performance targets, and the tables that compare results with them."""

import statistics
from dataclasses import dataclass

from .results import Results

DURABLE = ("glusterfs", "cephfs")
PEERS = {"glusterfs": "GlusterFS", "cephfs": "CephFS", "moosefs": "MooseFS"}
SQLITE = "sqlite3 insert, one transaction each, journal="
MISSED = "**missed**"


@dataclass(frozen=True)
class Ratio:
    title: str
    step: str
    metric: str
    target: float
    against: tuple[str, ...] = DURABLE
    ours: str = "polyfs"


@dataclass(frozen=True)
class Figure:
    title: str
    key: str
    at_most: float | None = None
    at_least: float | None = None


@dataclass(frozen=True)
class Goal:
    """Alternatives for the first figure of a row of `topology`, on the default volume. One of them must be met."""

    # Times as fast as the better of GlusterFS's columns.
    ratio: float | None = None
    # The share of ext4's speed.
    of_ext4: float | None = None
    at_most: float | None = None
    # Another figure of the row.
    at_least_figure: str | None = None


TOPOLOGY = {
    "sqlite-journal": Goal(2),
    "create": Goal(3),
    "web": Goal(1.5),
    "dokuwiki": Goal(1.5),
    "append": Goal(at_most=3),
    "stat": Goal(at_most=3),
    "tar": Goal(2),
    "rsync": Goal(2),
    "rm": Goal(2),
    "chown": Goal(2),
    "deferred": Goal(at_least_figure="siblings"),
    "commit-copy": Goal(1.3),
    "commit-tenant": Goal(1.3),
    "pgbench": Goal(1.2, of_ext4=0.85),
    "pgbench-copy": Goal(1.2, of_ext4=0.85),
}
RATIOS = {
    "pgbench": Ratio("pgbench, 4 clients", "pgbench", "pgbench -c 4 (TPC-B)", 2),
    "fsync": Ratio("4 KiB overwrite and fsync", "commit1", "fio rand write 4K fsync=1, 1 job", 2),
    "sqlite-wal": Ratio("SQLite, WAL", "sqlite_wal", f"{SQLITE}wal", 3),
    "sqlite-journal": Ratio("SQLite, rollback journal", "sqlite_delete", f"{SQLITE}delete", 4),
    "sequential-read": Ratio("cold sequential read", "seqread_cold", "fio seq read 1M cold", 1.8),
    "random-read": Ratio("cold random read", "randread1", "fio rand read 4K cold QD1", 2),
    "untar": Ratio("untar, durable metadata", "tree", "untar", 1.2, ("cephfs",)),
    "git-clone": Ratio("git clone, deferred", "git", "git clone --local", 2.5, ("moosefs",), "deferred"),
    "rm": Ratio("rm -rf, deferred", "tree", "rm -rf", 1, ("moosefs",), "deferred"),
    "cold-stat": Ratio("cold stat, deferred", "meta1", "meta 1 proc cold stat", 1, ("moosefs",), "deferred"),
}
# Each of these rows has a cluster of its own.
FIGURES = {
    "lock-wait": [
        Figure("round trips until a blocked waiter on another mount has the lock", "lock_wake_round_trips", 2.5),
        Figure("the same in ms, without a delay", "lock_wake_ms"),
    ],
    "idle": [
        Figure("idle mounts per core of the master", "mounts_per_master_core", at_least=5000),
        Figure("% of a core for 50 idle mounts on a host", "percent_for_50_mounts", 2),
        Figure("MB per idle mount (PSS)", "pss_mb_per_mount"),
        Figure("mounts in that measurement", "mounts"),
    ],
    "memory": [
        Figure("MB of a new node", "new_server_mb"),
        Figure("MB/s of the long write", "long_write_mb_s"),
        Figure("peak MB of a node in the long write and read", "long_write_server_mb", 300),
        Figure("peak MB of a mount process in the long write and read", "long_write_client_mb", 150),
    ],
}
PEAKS = {
    "server": Figure("peak MB of a node in the workloads", "", 300),
    "client": Figure("peak MB of a mount process in the workloads", "", 150),
}


def ratio_line(name: str, row: Ratio, results: Results) -> str | None:
    """Against the fastest peer that has results."""
    metric = results.metrics.get(row.metric)
    ratios = {peer: of_rounds for peer in row.against if metric and (of_rounds := metric.ratios(row.ours, peer))}
    if not ratios:
        return None
    fastest = min(ratios, key=lambda peer: statistics.median(ratios[peer]))
    rounds, median = ratios[fastest], statistics.median(ratios[fastest])
    against = PEERS[fastest] + "".join(f" (no {PEERS[peer]})" for peer in row.against if peer not in ratios)
    spread = f"{min(rounds):.2f} to {max(rounds):.2f} in {len(rounds)}" if len(rounds) > 1 else "one"
    verdict = "met" if median >= row.target else MISSED
    return f"| `{name}` | {row.title} | {against} | {median:.2f} | {spread} | {row.target:g} | {verdict} |"


def figure_line(name: str, row: Figure, value: float) -> str:
    target, verdict = "", ""
    if row.at_most is not None:
        target, verdict = f"at most {row.at_most:g}", "met" if value <= row.at_most else MISSED
    if row.at_least is not None:
        target, verdict = f"at least {row.at_least:g}", "met" if value >= row.at_least else MISSED
    return f"| {name} | {row.title} | {value:g} | {target} | {verdict} |"


def table(header: str, lines: list[str]) -> list[str]:
    return ["\n".join([header, *lines])] if lines else []


def without_targets(text: str) -> str:
    """Drops the last two columns of each table: the target and the verdict."""
    return "\n".join(line.rsplit("|", 3)[0] + "|" if line.startswith("|") else line for line in text.splitlines())


def render(results: Results) -> str:
    ratios = {name: line for name, row in RATIOS.items() if (line := ratio_line(name, row, results))}
    figures, absent = [], [name for name in RATIOS if name not in ratios]
    for name, rows in FIGURES.items():
        lines = [figure_line(f"`{name}`", row, results.figures[row.key]) for row in rows if row.key in results.figures]
        figures += lines
        absent += [] if lines else [name]
    for role, peak in PEAKS.items():
        if values := [of[role] for name, of in results.largest_rss_mb.items() if name in ("polyfs", "deferred")]:
            figures.append(figure_line("", peak, max(values)))
    machine = "{cpus} CPUs, {mem_gb} GiB, Linux {kernel}".format_map(results.machine)
    parts = [
        f"Run of {results.started}, profile `{results.profile}`; {machine}.",
        *table("| row | work | against | ratio | rounds | target | |\n|---|---|---|---:|---|---:|---|", list(ratios.values())),
        *table("| row | figure | measured | target | |\n|---|---|---:|---:|---|", figures),
        *(f"`{step}` failed on {name}." for step, names in results.failures.items() for name in names),
    ]
    return "\n\n".join(parts + ([f"Not measured: {', '.join(f'`{name}`' for name in absent)}."] if absent else []))


def against_baseline(results: Results) -> str:
    """How many times as fast as `--baseline` each workload runs, slowest first. Empty without a baseline."""
    rows = []
    for workload, metric in results.metrics.items():
        if (now := metric.median("polyfs")) and (before := metric.median("baseline")):
            ratio = now / before if metric.higher_is_better else before / now
            rows.append((ratio, f"| {workload} | {metric.unit} | {before:.4g} | {now:.4g} | {ratio:.2f} |"))
    header = "| workload | unit | baseline | PolyFS | ratio |\n|---|---|---:|---:|---:|"
    return "".join(table(header, [line for _, line in sorted(rows)]))

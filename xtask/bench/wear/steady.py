"""The rows that extrapolate a window: a light load, or none."""

import argparse
import time

from .cluster import Cluster
from .loads import Load, each_second
from .table import DAYS_A_YEAR, Figure

DAY_SECONDS = 86400
DAYS_A_MONTH = 30
# Idle groups become quiescent well within this time.
SETTLING_SECONDS = 30


def loaded(load: Load, cluster: Cluster, options: argparse.Namespace) -> list[Figure]:
    cluster.mount(cluster.point)
    with load(cluster.point) as ours, load(cluster.plain) as plain:
        each_second([ours, plain], range(options.seconds // 2))
        with cluster.window() as window:
            each_second([ours, plain], range(options.seconds))
    windows_a_day = DAY_SECONDS / options.seconds
    node_gb, plain_gb = (it * windows_a_day / 1e9 for it in (window.mean("written_bytes"), window.plain["written_bytes"]))
    return [
        Figure("GB a day", node_gb, plain_gb, node_gb * DAYS_A_YEAR, plain_gb * DAYS_A_YEAR),
        Figure("flushes a day", window.mean("flushes") * windows_a_day, window.plain["flushes"] * windows_a_day),
    ]


def idle(cluster: Cluster, options: argparse.Namespace) -> list[Figure]:
    time.sleep(SETTLING_SECONDS)
    began, before = time.monotonic(), sum(map(cluster.link_bytes, cluster.hosts))
    time.sleep(options.seconds)
    cluster.check()
    node_bytes = (sum(map(cluster.link_bytes, cluster.hosts)) - before) / len(cluster.hosts)
    bytes_a_second = node_bytes / (time.monotonic() - began)
    return [Figure("GB a month", bytes_a_second * DAY_SECONDS * DAYS_A_MONTH / 1e9)]

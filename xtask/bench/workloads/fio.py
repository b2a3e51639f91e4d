"""Reads and writes of large files, with fio."""

import json
import os
from typing import Any

from ..commands import Failure, Word, run
from .target import Target

COMMON = ["--name=job", "--output-format=json", "--group_reporting", "--thread", "--fallocate=none", "--lat_percentiles=1"]


def fio(target: Target, metric: str, unit: str, **options: Word) -> Any:
    flags = [f"--{name}={value}" for name, value in options.items()]
    measured = target.measure("fio", *COMMON, f"--directory={target.directory}", *flags)
    job = json.loads(measured.output[measured.output.index("{") :])["jobs"][0]
    if job["error"]:
        raise Failure(f"fio failed with error {job['error']}")
    read, write = job["read"], job["write"]
    if unit == "MB/s":
        value = (read["bw_bytes"] + write["bw_bytes"]) / 1e6
    else:
        value = (read["total_ios"] + write["total_ios"]) * 1000 / max(1, read["runtime"], write["runtime"])
    target.record(metric, value, unit, measured)
    return job


def large_file(target: Target) -> str:
    """Its size. fio would create a missing file just before it reads it, which would then be warm."""
    size = f"{target.profile.seq_mb}M"
    if not (target.directory / "seq").exists():
        flags = ["--filename=seq", "--rw=write", "--bs=1M", f"--size={size}", "--end_fsync=1"]
        run("fio", *COMMON, f"--directory={target.directory}", *flags, timeout=target.profile.cmd_timeout)
    return size


def sequential_write(target: Target) -> None:
    (target.directory / "seq").unlink(missing_ok=True)
    os.sync()
    size = f"{target.profile.seq_mb}M"
    fio(target, "fio seq write 1M, end_fsync", "MB/s", filename="seq", rw="write", bs="1M", size=size, end_fsync=1)


def cold_sequential_read(target: Target) -> None:
    size = large_file(target)
    target.make_cold()
    fio(target, "fio seq read 1M cold", "MB/s", filename="seq", rw="read", bs="1M", size=size)


def warm_sequential_read(target: Target) -> None:
    size = large_file(target)
    run("dd", f"if={target.directory}/seq", "of=/dev/null", "bs=128K")
    fio(target, "fio seq read 1M warm", "MB/s", filename="seq", rw="read", bs="1M", size=size, invalidate=0)


def random_read(target: Target, metric: str, **options: Word) -> None:
    target.make_cold()
    fio(target, metric, "IOPS", filename="seq", rw="randread", bs="4k", runtime=target.profile.fio_s, **options)


def cold_random_read(target: Target) -> None:
    random_read(target, "fio rand read 4K cold QD1", size=large_file(target))


def parallel_random_read(target: Target) -> None:
    large_file(target)
    part = f"{target.profile.seq_mb * 1024 // 16}k"
    random_read(target, "fio rand read 4K cold QD16 (threads)", size=part, offset_increment=part, numjobs=16)


def timed_overwrite(target: Target, metric: str, **options: Word) -> Any:
    return fio(target, metric, "IOPS", bs="4k", overwrite=1, runtime=target.profile.fio_s, time_based=1, **options)


def commit(target: Target, metric: str, **options: Word) -> None:
    job = timed_overwrite(target, metric, rw="randwrite", fsync=1, **options)
    if percentiles := job.get("sync", {}).get("lat_ns", {}).get("percentile"):
        target.record(f"{metric}: fsync p99", percentiles["99.000000"] / 1e6, "ms")


def synced_write(target: Target) -> None:
    commit(target, "fio rand write 4K fsync=1, 1 job", filename="db", size=f"{target.profile.db_mb}M")


def parallel_synced_write(target: Target) -> None:
    size = f"{target.profile.db_mb * 1024 // 4}k"
    commit(target, "fio rand write 4K fsync=1, 8 jobs", filename_format="db8.$jobnum", size=size, numjobs=8)


def buffered_write(target: Target) -> None:
    metric, size = "fio rand write 4K buffered, end_fsync", f"{target.profile.rw_mb}M"
    fio(target, metric, "IOPS", filename="rw", rw="randwrite", bs="4k", size=size, overwrite=1, end_fsync=1)


def mixed(target: Target) -> None:
    metric, size = "fio mixed 70/30 4K, 4 jobs, fsync=16", f"{target.profile.db_mb * 1024 // 2}k"
    timed_overwrite(target, metric, filename_format="mx.$jobnum", rw="randrw", rwmixread=70, size=size, fsync=16, numjobs=4)

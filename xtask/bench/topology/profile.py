"""The delays, link rates and sizes of a run."""

from dataclasses import dataclass, fields


@dataclass(frozen=True)
class Profile:
    """Names end in their unit. The others are counts."""

    round_trip_ms: int = 1
    sync_ms: int = 5
    # The links of single operations.
    fast_mbit: int = 1000
    # The links of copies and database servers. Two cores must be able to fill them.
    slow_mbit: int = 200
    rounds: int = 1
    # How often a short operation is timed.
    repeats: int = 16
    load_s: int = 10
    copy_s: int = 6
    warm_up_s: int = 2
    checkpoint_s: int = 3
    file_mib: int = 128
    tree_files: int = 300
    # The files in each directory of `stat` and `deferred`.
    directory_files: int = 100
    pg_scale: int = 8
    mariadb_rows: int = 400_000
    buffers_mib: int = 32
    timeout_s: int = 120


PROFILES = {
    "quick": Profile(),
    "full": Profile(rounds=3, repeats=100, load_s=60, copy_s=60, warm_up_s=10, checkpoint_s=15, timeout_s=600),
    # Only shows that the harness works.
    "smoke": Profile(
        repeats=2,
        load_s=1,
        copy_s=1,
        warm_up_s=1,
        checkpoint_s=1,
        file_mib=32,
        tree_files=12,
        directory_files=4,
        pg_scale=1,
        mariadb_rows=10_000,
    ),
}
PARAMETERS = [parameter.name for parameter in fields(Profile)]

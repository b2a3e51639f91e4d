"""The sizes and durations of the workloads."""

from dataclasses import dataclass, fields, replace


@dataclass(frozen=True)
class Profile:
    """Names end in their unit: seconds or mebibytes. The others are counts; `meta8` is per process."""

    rounds: int = 3
    fio_s: int = 2
    seq_mb: int = 128
    db_mb: int = 16
    rw_mb: int = 16
    meta1: int = 200
    meta8: int = 50
    dir_files: int = 2000
    tree_files: int = 500
    sqlite_n: int = 200
    sqlite_s: int = 5
    pg_scale: int = 1
    pg_s: int = 5
    dbench_s: int = 5
    long_mb: int = 2048
    cmd_timeout: int = 180
    step_timeout: int = 240

    def changed(self, settings: list[tuple[str, int]]) -> "Profile":
        return replace(self, **dict(settings))


PROFILES = {
    "quick": Profile(),
    "ratios": Profile(rounds=5, fio_s=2, seq_mb=256, meta1=500, sqlite_n=5000, sqlite_s=2, pg_s=5, dbench_s=3),
    "full": Profile(
        fio_s=5,
        seq_mb=512,
        db_mb=32,
        rw_mb=64,
        meta1=2000,
        meta8=500,
        dir_files=10000,
        tree_files=5000,
        sqlite_n=2000,
        sqlite_s=30,
        pg_scale=5,
        pg_s=20,
        dbench_s=20,
        cmd_timeout=900,
        step_timeout=3600,
    ),
    # Only shows that the harness works.
    "smoke": Profile(
        rounds=1,
        fio_s=1,
        seq_mb=16,
        db_mb=4,
        rw_mb=1,
        meta1=10,
        meta8=2,
        dir_files=16,
        tree_files=10,
        sqlite_n=5,
        pg_s=1,
        dbench_s=3,
        long_mb=16,
    ),
}
PARAMETERS = [parameter.name for parameter in fields(Profile)]

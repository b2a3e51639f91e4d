"""Records the commits of PostgreSQL instances that replace each other, and finds lost or overlapping ones."""

import contextlib
import itertools
import subprocess
import time
from collections.abc import Callable
from subprocess import PIPE
from typing import NamedTuple

from docker_swarm import POSTGRES
from testkit.checks import passed


class Commit(NamedTuple):
    number: int
    server: str
    instance: str
    sent: float
    acknowledged: float


class Commits:
    """The rows of the table `ledger` that were acknowledged."""

    def __init__(self) -> None:
        self.commits: list[Commit] = []
        self.numbers = itertools.count()

    def insert_rows(self, server: str, stderr: int | None = None) -> None:
        """Uses one connection, and returns at its first error."""
        command = [f"{POSTGRES}/psql", "-qAtXv", "ON_ERROR_STOP=1", server]
        with (
            contextlib.suppress(BrokenPipeError),
            subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=stderr) as psql,
        ):
            assert psql.stdin and psql.stdout
            while True:
                number, sent = next(self.numbers), time.monotonic()
                # psql runs the query only if the insert has been acknowledged.
                sql = f"insert into ledger values ({number});\nselect pg_postmaster_start_time();\n"
                psql.stdin.write(sql.encode())
                psql.stdin.flush()
                if not (instance := psql.stdout.readline().decode()):
                    return
                self.commits.append(Commit(number, server, instance, sent, time.monotonic()))
                time.sleep(0.1)

    def compare(self, read_rows: Callable[[], str]) -> None:
        # Clients go on, so only the commits from before the query must be in its result.
        commits = self.commits.copy()
        lost = {it.number for it in commits} - set(map(int, read_rows().split()))
        assert not lost, f"acknowledged rows are lost: {sorted(lost)}"
        terms: dict[str, list[Commit]] = {}
        for commit in sorted(commits, key=lambda it: it.sent):
            terms.setdefault(commit.instance, []).append(commit)
        for old, new in itertools.pairwise(terms.values()):
            assert old[-1].sent < new[0].acknowledged, (old[-1], new[0])
        passed(f"{len(terms)} instances took turns; all {len(commits)} rows are there")

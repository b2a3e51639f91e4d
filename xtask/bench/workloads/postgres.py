"""Runs a PostgreSQL server as an unprivileged user, on a Unix socket."""

import contextlib
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from ..commands import Failure, Word, run

USER, GROUP = "nobody", "nogroup"


def command(program: str, *words: Word) -> list[Word]:
    found = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{program}"))
    if not found:
        raise Failure(f"cannot find PostgreSQL's {program} in /usr/lib/postgresql")
    return ["setpriv", f"--reuid={USER}", f"--regid={GROUP}", "--clear-groups", "env", "LC_ALL=C", found[-1], *words]


def own(directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    directory.chmod(0o700)
    shutil.chown(directory, USER, GROUP)


@dataclass(frozen=True)
class Postgres:
    data: Path
    # A local directory for the socket and the log.
    runtime: Path

    def initdb(self) -> list[Word]:
        own(self.data)
        return command("initdb", "-D", self.data, "-A", "trust", "-U", "postgres", "--no-locale", "-E", "UTF8")

    def pgbench(self, *words: Word) -> list[Word]:
        return command("pgbench", "-h", self.runtime, "-U", "postgres", *words, "postgres")

    def psql(self, *words: Word) -> list[Word]:
        return command("psql", "-h", self.runtime, "-U", "postgres", "-XAtq", "-v", "ON_ERROR_STOP=1", *words)

    @contextlib.contextmanager
    def running(self, options: str = "") -> Iterator[None]:
        own(self.runtime)
        control = command("pg_ctl", "-D", self.data, "-w", "-t", 120)
        run(*control, "-o", f"-k '{self.runtime}' -h '' {options}", "-l", self.runtime / "log", "start")
        try:
            yield
        finally:
            run(*control, "-m", "fast", "stop")

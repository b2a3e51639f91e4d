"""The rows, in the order in which they run."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from . import copies, operations, wiki
from .cluster import DATABASE_COLUMN, Cluster, Figures
from .databases import MARIADB, POSTGRES
from .files import KIB


@dataclass(frozen=True)
class Row:
    work: str
    measure: Callable[[Cluster], Figures]
    # A key of `packages.DEBIAN`.
    needs: str = ""
    # Whether it mounts one volume on two hosts, which an exclusive volume does not allow.
    is_shared: bool = False

    def runs_on(self, name: str) -> bool:
        return not (self.is_shared and name == DATABASE_COLUMN)


ROWS = {
    "commit": Row("4 KiB overwrite, fdatasync", partial(operations.overwrite, size=4 * KIB)),
    "commit-64k": Row("64 KiB overwrite, fdatasync", partial(operations.overwrite, size=64 * KIB)),
    "scatter": Row("128 scattered pages, fdatasync", operations.scatter),
    "direct": Row("32 O_DIRECT pages from 8 threads, fdatasync", operations.direct),
    "holes": Row("32 pages into holes, fdatasync", operations.holes),
    "reads": Row("cold 8 KiB read between commits", operations.reads_between_commits),
    "sqlite-wal": Row("SQLite insert, WAL", partial(operations.sqlite, mode="wal")),
    "sqlite-journal": Row("SQLite insert, rollback journal", partial(operations.sqlite, mode="delete")),
    "create": Row("new 4 KiB file, no fsync", operations.create),
    "web": Row("PHP-like request on two mounts", operations.web_requests, is_shared=True),
    "dokuwiki": Row("DokuWiki request on two hosts", wiki.requests, wiki.PACKAGE, is_shared=True),
    "copy": Row("bulk copy", copies.alone),
    "commit-copy": Row("`commit` beside a copy", copies.commit_beside_copy),
    "commit-tenant": Row("`commit` beside another host's copy", copies.commit_beside_tenant),
    "pgbench": Row("PostgreSQL", partial(POSTGRES.measure, has_copy=False, has_account=True), POSTGRES.name),
    "pgbench-copy": Row("PostgreSQL beside a copy", partial(POSTGRES.measure, has_copy=True), POSTGRES.name),
    "mariadb": Row("MariaDB", partial(MARIADB.measure, has_copy=False), MARIADB.name),
    "mariadb-copy": Row("MariaDB beside a copy", partial(MARIADB.measure, has_copy=True), MARIADB.name),
}

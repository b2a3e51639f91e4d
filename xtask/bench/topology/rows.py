"""The rows, in the order in which they run."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from . import copies, metadata, operations, programs, wiki
from .cluster import DATABASE_COLUMN, LOCAL_COLUMN, Cluster, Figures
from .databases import MARIADB, POSTGRES
from .files import KIB


@dataclass(frozen=True)
class Row:
    work: str
    measure: Callable[[Cluster], Figures]
    # A key of `packages.DEBIAN`.
    needs: str = ""
    # Whether it mounts one volume on several hosts, which an exclusive volume does not allow.
    is_shared: bool = False
    # Whether it measures a link or another host, which a local disk does not have.
    needs_network: bool = False

    def runs_on(self, name: str) -> bool:
        if name == LOCAL_COLUMN:
            return not (self.is_shared or self.needs_network)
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
    "append": Row("100-byte appends from three hosts", partial(operations.appends, size=8 * KIB, burst=1), is_shared=True),
    "append-busy": Row("the same, 50 at a time, to 1 MiB", partial(operations.appends, size=1024 * KIB, burst=50), is_shared=True),
    "stat": Row("warm stat", metadata.warm_stat),
    "tar": Row("`tar x`", programs.TAR.measure),
    "rsync": Row("`rsync -a`", programs.RSYNC.measure, "rsync"),
    "rm": Row("`rm -r`", programs.REMOVE.measure),
    "chown": Row("`chown -R`", programs.CHOWN.measure),
    "git-clone": Row("`git clone`", programs.GIT_CLONE.measure),
    "pip-install": Row("`pip install`", programs.PIP_INSTALL.measure, "pip"),
    "npm-install": Row("`npm install`", programs.NPM_INSTALL.measure),
    "deferred": Row("deferred creates in eight directories", metadata.deferred_creates),
    "copy": Row("bulk copy", copies.alone, needs_network=True),
    "commit-copy": Row("`commit` beside a copy", copies.commit_beside_copy),
    "commit-tenant": Row("`commit` beside another host's copy", copies.commit_beside_tenant, needs_network=True),
    "pgbench": Row("PostgreSQL", partial(POSTGRES.measure, has_copy=False, has_account=True), POSTGRES.name),
    "pgbench-copy": Row("PostgreSQL beside a copy", partial(POSTGRES.measure, has_copy=True), POSTGRES.name),
    "mariadb": Row("MariaDB", partial(MARIADB.measure, has_copy=False), MARIADB.name),
    "mariadb-copy": Row("MariaDB beside a copy", partial(MARIADB.measure, has_copy=True), MARIADB.name),
}

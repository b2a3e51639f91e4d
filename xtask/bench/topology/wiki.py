"""DokuWiki on two hosts. Its data and PHP's sessions are on the filesystem, and its code is on the local disk."""

import contextlib
import http.client
import itertools
import shutil
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlencode

from .. import packages
from ..commands import Failure, Word, wait_until
from .cluster import Cluster, Figures, next_host
from .databases import Program
from .hosts import NETWORK, enter

PACKAGE = "dokuwiki"
PORT = 8080
# The pages that are viewed between two edits. An even number makes the hosts take turns at saving.
ARTICLES = [f"article{number}" for number in range(8)]
# DokuWiki validates its caches by mtimes in whole seconds.
MTIME_SECONDS = 1.1
STALE_LIMIT_SECONDS = 5
SETTINGS = """<?php
$conf['savedir'] = getenv('WIKI_DATA');
$conf['dnslookups'] = 0;
"""


def install_code(scratch: Path) -> Path:
    """Debian spreads DokuWiki over /usr, /etc and /var. The sandbox has only /usr, so this restores the upstream layout."""
    code = scratch / PACKAGE
    if not code.exists():
        partial = Path(tempfile.mkdtemp(dir=scratch)) / PACKAGE
        shutil.copytree("/usr/share/dokuwiki", partial, symlinks=True)
        (partial / "inc/preload.php").unlink()
        for name in ("lib/plugins", "lib/tpl"):
            (partial / name).unlink()
            shutil.copytree(packages.file(PACKAGE, f"var/lib/dokuwiki/{name}"), partial / name)
        site_files = shutil.ignore_patterns("local*", "*.auth.php")
        shutil.copytree(packages.file(PACKAGE, "etc/dokuwiki"), partial / "conf", ignore=site_files)
        (partial / "conf/local.php").write_text(SETTINGS)
        partial.rename(code)
    return code


def create_site(root: Path) -> None:
    (root / "sessions").mkdir()
    for name in ("attic", "cache", "index", "locks", "log", "media", "media_attic", "media_meta", "meta", "pages", "tmp"):
        (root / "data" / name).mkdir(parents=True)


def connect(host: int) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection(f"{NETWORK}.{host}", PORT, timeout=60)
    connection.connect()
    return connection


@contextlib.contextmanager
def serving(host: int, code: Path, root: Path) -> Iterator[None]:
    php = max(Path("/usr/bin").glob("php[0-9]*"), default=None)
    if not php:
        raise Failure("cannot find PHP in /usr/bin")
    settings = ["zend_extension=opcache", "extension=ctype", "extension=xml", "display_errors=0", "log_errors=1"]
    # In strict mode, a host that does not find the session's file starts a new session.
    settings += [f'session.save_path="{root}/sessions"', "session.use_strict_mode=1", "session.gc_probability=0"]
    command: list[Word] = [*enter(host), "env", f"WIKI_DATA={root}/data", php, "-n", *(f"-d{it}" for it in settings)]
    with Program(Path(f"/var/log/php{host}.log"), [*command, "-S", f"{NETWORK}.{host}:{PORT}", "-t", code]) as server:

        def is_ready() -> bool:
            if server.process.poll() is None:
                connect(host).close()
            return True

        wait_until("PHP", is_ready, limit=30, pause=0.1)
        server.check()
        yield


class Browser:
    """One visitor, whose requests a load balancer sends to the hosts in turn."""

    def __init__(self, hosts: list[int]) -> None:
        self.turns = itertools.cycle(hosts)
        self.host = hosts[0]
        self.cookie = ""
        self.times_ms: list[float] = []

    def request(self, page: str, action: str, form: dict[str, str] | None = None) -> str:
        """Goes to the current host. A form is posted, and the redirect that follows is left to the caller."""
        headers = {"Host": "wiki", "Cookie": self.cookie, "Content-Type": "application/x-www-form-urlencoded"}
        with contextlib.closing(connect(self.host)) as connection:
            connection.request("POST" if form else "GET", f"/doku.php?id={page}&do={action}", urlencode(form or {}), headers)
            response = connection.getresponse()
            body = response.read().decode()
        if response.status != (http.client.FOUND if form else http.client.OK):
            raise Failure(f"{action} of {page} on host {self.host} returned HTTP {response.status}: {body[-300:]}")
        for cookie in response.headers.get_all("Set-Cookie", []):
            if cookie.startswith("DokuWiki="):
                if self.cookie:
                    raise Failure(f"host {self.host} did not find the session")
                self.cookie = cookie.partition(";")[0]
        return body

    def timed(self, page: str, action: str, form: dict[str, str] | None = None) -> str:
        self.host, began = next(self.turns), time.monotonic()
        body = self.request(page, action, form)
        self.times_ms.append((time.monotonic() - began) * 1000)
        return body

    def view(self, page: str, version: int) -> bool:
        """Returns whether the first response had this version. Retries on the same host are not timed."""
        wanted = marker(page, version)
        if wanted in self.timed(page, "show"):
            return True
        what = f"host {self.host} to show version {version} of {page}"
        # DokuWiki may have cached the old text under a new mtime.
        wait_until(what, lambda: wanted in self.request(page, "show&purge=true"), limit=STALE_LIMIT_SECONDS, pause=0.1)
        return False

    def save(self, page: str, version: int) -> None:
        """Each version is longer. After a rewrite of the same size, GlusterFS's other mount keeps serving the old text."""
        paragraph = "Some **bold** words and plain ones. " * 20
        sections = (f"===== About {link} =====\n{paragraph}[[{link}]]\n" for link in ARTICLES[: 3 + version])
        self.timed(page, "save", {"wikitext": "\n".join([marker(page, version), *sections])})


def marker(page: str, version: int) -> str:
    return f"Version {version} of {page}."


def requests(cluster: Cluster) -> Figures:
    """Each edit changes another page, which both hosts have shown before. The other host then views it."""
    code, first = install_code(cluster.scratch), cluster.new_directory()
    create_site(first)
    cluster.filesystem.remount()
    hosts = [cluster.host, next_host(cluster.host)]
    edited = [f"edited{number}" for number in range(max(2, cluster.profile.repeats // 2))]
    browser, stale = Browser(hosts), 0
    with cluster.second_mount() as point, serving(hosts[0], code, first), serving(hosts[1], code, point / first.name):
        for page in ARTICLES + edited:
            browser.save(page, 1)
        time.sleep(MTIME_SECONDS)
        for page, _ in itertools.product(ARTICLES + edited, hosts):
            browser.view(page, 1)
        time.sleep(MTIME_SECONDS)
        browser.times_ms.clear()
        with cluster.fast_links():
            for page in edited:
                for article in ARTICLES:
                    browser.view(article, 1)
                browser.timed(page, "edit")
                browser.save(page, 2)
                stale += not browser.view(page, 2)
    percent = cluster.incoherent_percent(stale, len(edited), "edits left the old page on the other host")
    return {"ms": statistics.mean(browser.times_ms), "stale": percent}

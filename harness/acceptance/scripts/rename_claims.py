"""Two mounts claim jobs by rename. Arguments: the two mount points. Each step prints `ok NAME`."""

import os
import random
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

JOBS = 100
ONE, TWO = map(Path, sys.argv[1:])


def race(kind: str, target: str, make: Callable[[Path, Path], None]) -> None:
    """Both mounts rename each `KIND/new/N` to the same target."""
    for directory in "new", "cur":
        (ONE / kind / directory).mkdir(parents=True)
    jobs = [(f"{kind}/new/{it}", f"{kind}/{target}{it}") for it in range(JOBS)]
    for old, new in jobs:
        make(ONE / old, ONE / new)
    together = threading.Barrier(2, timeout=120)

    def work(root: Path) -> list[str]:
        claims = []
        for old, new in jobs:
            # The kernel then has the name of an existing target cached.
            (root / new).exists()
            together.wait()
            time.sleep(random.random() * 0.004)
            try:
                os.rename(root / old, root / new)
                claims.append(old)
            except FileNotFoundError:
                pass
        return claims

    with ThreadPoolExecutor() as pool:
        first, second = pool.map(work, [ONE, TWO])
    assert not set(first) & set(second), f"claimed twice: {set(first) & set(second)}"
    assert len(first) + len(second) == JOBS
    print("ok", kind, flush=True)


def with_target(old: Path, new: Path) -> None:
    old.touch()
    new.touch()


def with_link(old: Path, _: Path) -> None:
    old.touch()
    os.link(old, f"{old}.link")


def follow_moves() -> None:
    """Calls that only find a file under its new name succeed."""
    os.chdir(ONE)
    calls: list[Callable[[str], object]] = [
        os.stat,
        lambda name: os.close(os.open(name, os.O_CREAT | os.O_WRONLY)),
        lambda name: os.rename(name, "c"),
        os.unlink,
    ]
    for call in calls:
        (TWO / "a").touch()
        os.stat("a")
        with ThreadPoolExecutor() as pool:
            pool.submit(os.rename, TWO / "a", TWO / "b").result()
        call("b")
    os.link("c", "d")
    os.rename("c", "d")
    assert os.stat("c").st_nlink == 2
    print("ok a moved file is found, and a rename between links does nothing")


race("files", "cur/", lambda old, _: old.touch())
race("replacing", "cur/", with_target)
race("linked", "cur/", with_link)
race("directories", "cur/", lambda old, _: old.mkdir())
race("directories-in-place", "new/taken-", lambda old, _: old.mkdir())
follow_moves()
print("all done")

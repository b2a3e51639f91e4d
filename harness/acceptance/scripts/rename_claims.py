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


def pass_back_and_forth() -> None:
    """A file that keeps its name is renamed out of the directory to which the other mount has moved it."""
    os.chdir(ONE)
    for directory in "here", "there":
        os.mkdir(directory)
    here, there = (os.open(it, os.O_DIRECTORY) for it in ("here", "there"))
    (ONE / "here/x").touch()
    renames: list[Callable[[], None]] = [
        lambda: os.rename("x", "x", src_dir_fd=there, dst_dir_fd=here),
        lambda: os.rename("there/x", "here/x"),
        lambda: os.rename(ONE / "there/x", ONE / "here/x"),
    ]
    with ThreadPoolExecutor() as pool:
        for rename in renames * 5:
            os.stat("here/x")
            pool.submit(os.rename, TWO / "here/x", TWO / "there/x").result()
            rename()
    os.close(here)
    os.close(there)
    assert os.listdir(TWO / "here") == ["x"]
    print("ok a file is passed back and forth")


race("files", "cur/", lambda old, _: old.touch())
race("replacing", "cur/", with_target)
race("linked", "cur/", with_link)
race("directories", "cur/", lambda old, _: old.mkdir())
race("directories-in-place", "new/taken-", lambda old, _: old.mkdir())
follow_moves()
pass_back_and_forth()
print("all done")

"""Pauses a mount under several programs, while another mount replaces some and shares files with the others.

Usage: replaced.py MOUNT OTHER_MOUNT KEEPER_PID BINARY
"""

import fcntl
import os
import subprocess
import sys
import time
from pathlib import Path

from testkit.processes import crash, paused, worker

HERE, THERE, KEEPER, BINARY = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
SESSION_EXPIRY = 13
# Runs each line of its input, and prints `ok` or the error's number.
INTERPRETER = """
import fcntl, mmap, os, sqlite3, subprocess, sys
from pathlib import Path
for line in sys.stdin:
    try:
        exec(line)
        print("ok", flush=True)
    except OSError as error:
        print(error.errno, flush=True)
"""


class Program:
    """A process with a directory of its own."""

    def __init__(self, name: str, *prefix: str) -> None:
        self.name, self.there = name, THERE / name
        self.there.mkdir(exist_ok=True)
        command = [*prefix, sys.executable, "-c", INTERPRETER]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.must(f"os.chdir({str(HERE / name)!r})")

    def run(self, line: str) -> str:
        assert self.process.stdin
        assert self.process.stdout
        print(line, file=self.process.stdin, flush=True)
        return self.process.stdout.readline().strip()

    def must(self, line: str) -> None:
        result = self.run(line)
        assert result == "ok", f"{self.name}: {line}: {result}"

    def is_fenced(self) -> bool:
        own = self.run("Path('probe').write_text('x')")
        child = self.run("os.system('touch child 2>/dev/null') and os.close(-1)")
        assert (own, child) in {("ok", "ok"), ("5", "9")}, f"{self.name}: {own}, {child}"
        return own != "ok"

    def stop(self) -> None:
        self.process.communicate()


def append(path: Path) -> None:
    with path.open("a") as file:
        file.write("line\n")


def reload() -> None:
    subprocess.run([BINARY, "reload", HERE], check=True, stdout=subprocess.DEVNULL)


def main() -> None:
    database, job = Program("database"), Program("job")
    container = Program("container", "unshare", "--user", "--map-current-user", "--pid", "--fork")
    sharers = log, sessions, rotated, idle = [Program(name) for name in ("log", "sessions", "rotated", "idle")]
    replaced = [database, job, container]
    for program in database, log, sessions, rotated:
        program.must("Path('file').write_text('old')")
    # In a container, any process stands for all.
    container.must("os.system('echo old >file')")
    job.must("lock = open('lock', 'w'); fcntl.flock(lock, fcntl.LOCK_EX)")
    idle.must("db = sqlite3.connect('db', isolation_level=None); db.execute('pragma journal_mode=wal')")
    idle.must("db.execute('create table t(a)')")
    append(log.there / "file")
    (sessions.there / "other").write_text("session")
    reload()
    database.must("table = open('table', 'w+b', 0); table.write(b'a' * 4096); os.fsync(table.fileno())")
    database.must("pages = mmap.mmap(table.fileno(), 4096); pages[:5] = b'stale'")

    with paused(worker(KEEPER)):
        time.sleep(SESSION_EXPIRY)
        for program in database, container, sessions:
            (program.there / "file").write_text("new")
        with (job.there / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
        append(log.there / "file")
        os.truncate(rotated.there / "file", 0)

    assert database.run("pages.flush()") == "5"
    assert (database.there / "table").read_bytes() == b"a" * 4096
    idle.must("db.execute('insert into t values(1)')")
    for step in "return", "reload", "crash":
        if step == "reload":
            reload()
        elif step == "crash":
            crash(worker(KEEPER))
        fenced = [program.name for program in replaced + sharers if program.is_fenced()]
        assert fenced == [program.name for program in replaced], f"fenced after the {step}: {fenced}"
        print("ok", step)
    restarted = Program("database")
    assert not restarted.is_fenced()
    for program in *replaced, *sharers, restarted:
        program.stop()
    print("all done")


main()

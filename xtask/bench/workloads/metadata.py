"""Operations on many small files, with fsmeta.c."""

import shutil
from dataclasses import dataclass
from pathlib import Path

from ..commands import run
from .target import Target


def fsmeta(scratch: Path) -> Path:
    """Compiles the program at its first use."""
    program = scratch / "fsmeta"
    if not program.exists():
        run("cc", "-O2", "-o", program, Path(__file__).with_name("fsmeta.c"))
    return program


@dataclass(frozen=True)
class Files:
    """`count` files of `size` bytes for each process."""

    target: Target
    directory: Path
    count: int
    processes: int
    size: int = 4096
    layout: str = "own"

    def measure(self, label: str, phase: str) -> None:
        program = fsmeta(self.target.setup.scratch)
        measured = self.target.measure(program, self.directory, self.count, self.processes, self.size, self.layout, phase)
        self.target.record(f"meta {label} {phase}", float(measured.output), "ops/s", measured)


def create_synced(target: Target, label: str, count: int, processes: int) -> None:
    directory = target.empty_directory("synced")
    Files(target, directory, count, processes).measure(label, "createsync")
    shutil.rmtree(directory)


def one_process(target: Target) -> None:
    files = Files(target, target.empty_directory("m1"), target.profile.meta1, 1)
    for phase in ("create", "stat"):
        files.measure("1 proc", phase)
    for phase in ("stat", "read"):
        target.make_cold()
        files.measure("1 proc cold", phase)
    for phase in ("rename", "unlink"):
        files.measure("1 proc", phase)
    create_synced(target, "1 proc", max(min(50, files.count), files.count // 10), 1)


def eight_processes(target: Target) -> None:
    files = Files(target, target.empty_directory("m8"), target.profile.meta8, 8)
    for phase in ("create", "stat", "rename", "unlink"):
        files.measure("8 procs", phase)
    create_synced(target, "8 procs", max(min(20, files.count), files.count // 10), 8)


def large_directory(target: Target) -> None:
    count = target.profile.dir_files
    if "big" not in target.prepared:
        files = Files(target, target.empty_directory("big"), max(1, count // 8), 8, 0, "shared")
        files.measure("8 procs in one dir, empty files,", "create")
        target.prepared.add("big")
    files = Files(target, target.directory / "big", count, 1, 0, "shared")
    for state, phase in (("cold", "readdir"), ("warm", "readdir"), ("cold", "readdirstat")):
        if state == "cold":
            target.make_cold()
        files.measure(f"dir of {count}: {state}", phase)

"""Follows the nodes' logs, and counts their writes and entries. docs/reference/format.md has the layout."""

import collections
import mmap
import os
import re
import struct
from collections.abc import Iterator
from pathlib import Path

BLOCK_BYTES, BATCH_HEADER_BYTES, RECORD_HEADER_BYTES = 4096, 84, 44
ENTRY_RECORD, MASTER_GROUP, COMMAND_VERSION = 1, 0, 2
GOLDEN = Path(__file__).parents[3] / "core/schema/testdata/stored.txt"


def variant_names() -> dict[tuple[str, int], str]:
    """The name of each stored variant by its enum and number, which is the first byte of its golden sample."""
    found = re.findall(r"^\w+::(\w+)::(\w+)\(.*= ([0-9a-f]{2})", GOLDEN.read_text(), re.MULTILINE)
    return {(enum, int(number, 16)): name for enum, name, number in found}


class Head:
    """Reads the variable-length integers at the start of an entry."""

    def __init__(self, data: bytes, names: dict[tuple[str, int], str]) -> None:
        self.data, self.at, self.names = data, 1, names

    def number(self) -> int:
        first = self.data[self.at]
        self.at += 1
        if first < 251:
            return first
        size = 2 << (first - 251)
        self.at += size
        return int.from_bytes(self.data[self.at - size : self.at], "little")

    def skip(self, count: int) -> None:
        for _ in range(count):
            self.number()

    def variant(self, enum: str) -> str:
        return self.names[enum, self.number()]

    def kind(self) -> str:
        """A `+` marks a batch, which is named for its first change."""
        if self.data[0] != COMMAND_VERSION:
            return "other"
        self.skip(4)  # level, epoch, session, renewal
        self.skip(2 * self.number())  # slot
        self.skip(2)  # time
        self.skip(self.number())  # recalled views
        body = self.variant("CommandBody")
        if body == "Data":
            return "Data" + self.variant("DataOp")
        if body != "Meta":
            return "Txn" + body
        operation = self.variant("MetaOp")
        if operation == "Deferred":
            return operation + self.variant("DeferredOp")
        if operation in ("Content", "TrackedContent", "Batch"):
            self.skip(3 if operation == "Batch" else 2)
            return self.variant("ContentOp") + ("+" if operation == "Batch" else "")
        return operation.removesuffix("WithUmask")


def read_direct(path: Path, offset: int, size: int) -> bytes:
    """The node writes past the page cache, so a cached page could be stale."""
    file = os.open(path, os.O_RDONLY | os.O_DIRECT)
    try:
        with mmap.mmap(-1, size) as buffer:
            return buffer[: os.preadv(file, [buffer], offset)]
    finally:
        os.close(file)


class Log:
    """One node's log."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.sequence = directory, 0
        self.position: list[tuple[Path, int]] = []

    def is_next(self, batch: bytes) -> bool:
        return batch[:8] == b"PolyFSwb" and struct.unpack_from("<Q", batch, 40) == (self.sequence + 1,)

    def next_batch(self) -> bytes | None:
        for is_new_segment in (False, True):
            starts = [(path, BLOCK_BYTES) for path in self.directory.glob("log-????")] if is_new_segment else self.position
            for path, offset in starts:
                batch = read_direct(path, offset, BLOCK_BYTES)
                if self.is_next(batch):
                    size = BATCH_HEADER_BYTES + struct.unpack_from("<I", batch, 68)[0]
                    size += -size % BLOCK_BYTES
                    self.sequence, self.position = self.sequence + 1, [(path, offset + size)]
                    return batch if size == BLOCK_BYTES else read_direct(path, offset, size)
        return None


def region_entries(batch: bytes) -> Iterator[tuple[int, int, bytes]]:
    """The group, index and head of each."""
    at = BATCH_HEADER_BYTES
    for _ in range(struct.unpack_from("<I", batch, 72)[0]):
        kind, group, index, head, payload = struct.unpack_from("<4xB3xQQ8xII", batch, at)
        at += RECORD_HEADER_BYTES
        if kind == ENTRY_RECORD and group != MASTER_GROUP:
            yield group, index, batch[at : at + head]
        at += head + payload


class LogCounts:
    """The totals of all nodes. An entry counts once, however many replicas have it."""

    def __init__(self, directories: list[Path]) -> None:
        self.logs, self.names = [Log(directory) for directory in directories], variant_names()
        self.totals: collections.Counter[str] = collections.Counter()
        self.seen: set[tuple[int, int]] = set()

    def kind(self, head: bytes) -> str:
        try:
            return Head(head, self.names).kind()
        except LookupError:
            return "unknown"

    def read(self) -> dict[str, float]:
        for log in self.logs:
            while batch := log.next_batch():
                entries = list(region_entries(batch))
                self.totals.update({"log_writes.all": 1, "log_writes.without_entries": int(not entries), "log_bytes": len(batch)})
                for group, index, head in entries:
                    if (group, index) not in self.seen:
                        self.seen.add((group, index))
                        self.totals.update(["entries.all", f"entries.{self.kind(head)}"])
        return dict(self.totals)

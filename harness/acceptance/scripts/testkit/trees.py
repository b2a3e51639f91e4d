"""Reads and writes the files of a volume or a target."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

CONTROL = ".polyfs-mirror"


class Tree:
    """The regular files below a directory."""

    def __init__(self, path: str) -> None:
        self.root = Path(path).absolute()
        self.root.mkdir(parents=True, exist_ok=True)
        self.url = str(self.root)

    def names(self) -> Iterator[str]:
        for parent, _, names in os.walk(self.root):
            paths = (Path(parent, name) for name in names)
            files = (it for it in paths if it.is_file() and not it.is_symlink())
            yield from (str(it.relative_to(self.root)) for it in files)

    def get(self, name: str) -> bytes:
        return (self.root / name).read_bytes()

    def put(self, name: str, content: bytes) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_bytes(content)

    def delete(self, name: str) -> None:
        (self.root / name).unlink()

    def stored_bytes(self) -> int:
        return sum((self.root / name).stat().st_size for name in Tree.names(self))

    def staged_bytes(self) -> int:
        """Grows with an unfinished transfer, and is quick to measure."""
        return Tree(f"{self.root}/{CONTROL}").stored_bytes()

    def files(self) -> dict[str, bytes]:
        return {it: self.get(it) for it in self.names() if not it.startswith(CONTROL)}

    @contextlib.contextmanager
    def unmounted(self) -> Iterator[None]:
        """Leaves an empty directory in the tree's place, which must stay empty."""
        moved = self.root.rename(self.root.with_name("moved"))
        self.root.mkdir()
        self.root.chmod(0o777)
        yield
        self.root.rmdir()
        moved.rename(self.root)

    @contextlib.contextmanager
    def unlistable(self) -> Iterator[None]:
        """Denies the server's user access."""
        self.root.chmod(0o311)
        yield
        self.root.chmod(0o755)

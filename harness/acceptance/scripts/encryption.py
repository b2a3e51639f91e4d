"""Tests encrypted disks: encryption.py BINARY TOOLS CASE.

It runs as testkit/cluster.py describes.
"""

import base64
import errno
import hashlib
import json
import os
import random
import re
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from backups import MIB, assert_equal, listing, sealable_bytes
from mirror_targets import start
from testkit.checks import passed
from testkit.cluster import BINARY, Cluster, main, polyfs, run, spawn, until
from testkit.commands import Process, Program, kill, sh, stop
from testkit.trees import Tree

VOLUME = "secret-volume"
SNAPSHOT = "secret-snapshot"
# What `populate` leaves in a directory, and what it deletes again.
TREE_TEXTS = {
    "secret-directory",
    "secret-file-name",
    "secret-small-content",
    "secret-large-content",
    "secret-attribute-name",
    "secret-attribute-value",
    "secret-link-target",
    "secret-deleted-name",
    "secret-deleted-content",
}
LARGE_BYTES = 4 * MIB
MISSING_KEY = "it is encrypted; pass its key with --disk-key-file"
WRONG_KEY = "encrypted with another key"


def new_key(name: str) -> str:
    """Creates a key file, and returns its flag."""
    Path(name).write_text(run("secret new"))
    return f"--disk-key-file {name}"


def mount_disk(net: int = 1, size: str = "3G") -> None:
    """Puts the nodes of `Cluster(net)` and all temporary files on the image `disk`."""
    sh(f"truncate -s {size} disk; mkfs.ext4 -q disk")
    sh(f"mkdir c{net}; mount -o loop disk c{net}; mkdir c{net}/tmp")
    os.environ["TMPDIR"] = os.path.abspath(f"c{net}/tmp")


def pieces(path: Path) -> Iterator[tuple[int, bytes]]:
    """The offsets and bytes of a file, without holes and long runs of zeros."""
    zeros, offset = bytes(MIB), 0
    with path.open("rb", buffering=0) as file:
        while True:
            try:
                offset = file.seek(offset, os.SEEK_DATA) // MIB * MIB
            except OSError as error:
                if error.errno == errno.ENXIO:
                    return
                raise
            piece = os.pread(file.fileno(), MIB, offset)
            if piece != zeros[: len(piece)]:
                yield offset, piece
            offset += MIB


def search_disk(net: int, texts: set[bytes]) -> set[bytes]:
    """Unmounts the image, and returns the texts that it holds, freed blocks included."""
    sh(f"umount c{net}")
    found, tail = set[bytes](), b""
    for _, piece in pieces(Path("disk")):
        window, tail = tail + piece, piece[-256:]
        found |= {text for text in texts - found if text in window}
    os.unlink("disk")
    return found


def digests(directory: str) -> dict[str, str]:
    found = {}
    for path in Path(directory).rglob("*"):
        digest = hashlib.sha256(str(path.stat().st_size).encode())
        for offset, piece in pieces(path) if path.is_file() else ():
            digest.update(offset.to_bytes(8, "big") + piece)
        found[str(path.relative_to(directory))] = digest.hexdigest()
    return found


def write_durably(path: Path, content: bytes) -> None:
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file)


def scattered(text: bytes, size: int) -> bytes:
    """Random bytes with the text in every 4 KiB, and so in every data shard."""
    blocks = (text + sealable_bytes(4096 - len(text)) for _ in range(size // 4096))
    return b"".join(blocks)


def populate(root: Path) -> None:
    directory = root / "secret-directory"
    directory.mkdir()
    small, deleted = directory / "secret-file-name", root / "secret-deleted-name"
    write_durably(small, b"secret-small-content")
    os.setxattr(small, "user.secret-attribute-name", b"secret-attribute-value")
    (root / "link").symlink_to("secret-link-target")
    write_durably(deleted, scattered(b"secret-deleted-content", MIB // 8))
    deleted.unlink()
    write_durably(root / "large", scattered(b"secret-large-content", LARGE_BYTES))


def run_workload(net: int, flags: str) -> None:
    """Uses snapshots, sealing and fsck, loses two of four nodes, and recovers."""
    cluster = Cluster(net, 4, flags)
    tree = cluster.create(VOLUME, "--erasure-after 1s")
    populate(tree.root)
    expected = listing(tree.root)
    cluster.wait(lambda it: it.get("erasure", {}).get("sealed_bytes", 0) >= LARGE_BYTES)
    run(f"snapshot create {VOLUME}@{SNAPSHOT}")
    assert "all is well" in run("fsck")
    cluster.unmount(VOLUME)
    kill(*cluster.nodes)
    run(f"recover --data c{net}/n0 c{net}/n1 --yes {flags}")
    cluster.nodes = [cluster.start_node(number) for number in range(2)]
    cluster.wait(lambda it: it["regions"]["unavailable"] == 0)
    for name in VOLUME, f"{VOLUME}@{SNAPSHOT}":
        assert_equal(expected, cluster.mount(name).root)
        cluster.unmount(name)
    assert not json.loads(run("fsck --json"))["findings"]
    for process in cluster.nodes + cluster.others:
        stop(process)


def search_after_workload(net: int, flags: str, texts: set[bytes]) -> set[bytes]:
    """Changes the directory and the environment, so it needs a process of its own."""
    sh(f"mkdir run-{net}; ln log run-{net}")
    os.chdir(f"run-{net}")
    mount_disk(net)
    run_workload(net, flags)
    return search_disk(net, texts)


def check_image() -> None:
    new_key("key")
    key = Path("key").read_bytes().strip()
    encoded = key[-43:]
    keys = {encoded, base64.urlsafe_b64decode(encoded + b"=")}
    texts = {it.encode() for it in TREE_TEXTS | {VOLUME, SNAPSHOT}}
    search = partial(search_after_workload, texts=texts | keys)
    with get_context("fork").Pool(2, maxtasksperchild=1) as pool:
        runs = (1, "--disk-key-file ../key"), (2, "")
        encrypted, plain = pool.starmap(search, runs)
    assert not encrypted, encrypted
    assert encoded not in Path("log").read_bytes()
    passed("an encrypted disk holds no name, content or key")
    assert plain == texts, plain ^ texts
    passed(f"the same search finds all {len(texts)} texts on a plain disk")


def assert_refused(data: str, commands: list[str], flags: str, reason: str) -> None:
    before = digests(data)
    for words in commands:
        Program(BINARY, 30)(f"{words} --data {data} {flags}", 1, reason)
    changed = before.items() ^ digests(data).items()
    assert not changed, changed


def check_keys() -> None:
    servers = ["node --listen 127.0.1.2", "up refused"]
    tools = ["recover --yes", "salvage --to out", "node accept-log-loss"]
    old, new, data = new_key("old"), new_key("new"), "c1/n0"
    Path("both").write_text(Path("new").read_text() + Path("old").read_text())
    os.mkdir("refused")
    # A small disk gets a small log, which is quick to hash.
    mount_disk(size="1G")
    cluster = Cluster(1, 1, old)
    tree = cluster.mount("default")
    populate(tree.root)
    expected = listing(tree.root)
    cluster.unmount("default")
    # The log must be replayed after this, which a start without the key must not try.
    kill(cluster.nodes[0])
    assert_refused(data, servers + tools, "", MISSING_KEY)
    assert_refused(data, servers + tools, new, WRONG_KEY)
    passed("a missing or wrong key stops nodes and offline tools, and changes nothing")
    run(f"salvage --data {data} --to out {old}")
    [salvaged] = Path("out").rglob("secret-file-name")
    assert salvaged.read_bytes() == b"secret-small-content"
    passed("salvage reads the files with the key")

    def restart(flags: str) -> dict[str, str]:
        cluster.flags = flags
        node = cluster.start_node(0)
        cluster.wait(lambda it: it["regions"]["unavailable"] == 0)
        assert_equal(expected, cluster.mount("default").root)
        cluster.unmount("default")
        stop(node)
        return digests(data)

    before, during, after = map(restart, (old, "--disk-key-file both", new))
    files = [name for name in before if name.startswith("data-")]
    stored = sum(len(piece) for it in files for _, piece in pieces(Path(data, it)))
    assert stored >= LARGE_BYTES, stored
    assert all(before[name] == during[name] == after[name] for name in files)
    for name in "keyslot-0", "keyslot-1":
        assert before[name] != during[name] == after[name], name
    assert_refused(data, servers + tools, old, WRONG_KEY)
    passed("a change of key rewrites no data file, and the old key is then refused")

    sh(f"rm -r {data}")
    stop(cluster.others[0])
    stop(Cluster(1).nodes[0])
    assert_refused(data, servers, new, "it is not encrypted")
    passed("a key does not start a plain directory, and changes nothing")


def doctor_codes() -> set[str | None]:
    return {it["code"] for it in polyfs.json("doctor")["checks"]}


def write_until(done: threading.Event, tree: Tree) -> int:
    """Writes numbered files and returns their count. Any failed call raises."""
    count = 0
    while not done.is_set():
        content = random.Random(count).randbytes(20_000)
        write_durably(tree.root / "new", content)
        (tree.root / "new").rename(tree.root / str(count))
        assert tree.get(str(count)) == content
        count += 1
        time.sleep(0.05)
    return count


def await_nodes(cluster: Cluster, encrypted: int) -> None:
    """Waits for three healthy nodes, of which the first so many are encrypted."""
    wanted = [(f"127.0.1.{it + 2}:7791", it < encrypted) for it in range(3)]

    def is_reached(status: Any) -> bool:
        found = [(it["address"], it["encrypted"]) for it in status["nodes"]]
        is_same = len(found) == len(wanted) and set(found) == set(wanted)
        return is_same and status["health"] == "ok"

    cluster.wait(is_reached)
    assert ("mixed_encryption" in doctor_codes()) == (0 < encrypted < 3)
    assert len(re.findall(r"^ *n\d.* encrypted", run("status"), re.MULTILINE)) == encrypted


def replace_node(cluster: Cluster, number: int) -> None:
    """Follows docs/guides/encryption.md, "Converting a cluster"."""
    host = f"127.0.1.{number + 2}"
    nodes = json.loads(run("status --json"))["nodes"]
    [old] = (it["id"] for it in nodes if it["address"] == f"{host}:7791")
    run(f"node ok-to-stop {host} --wait")
    stop(cluster.nodes[number])
    os.rename(f"c1/n{number}", f"c1/plain-{number}")
    cluster.nodes[number] = cluster.start_node(number)

    def is_replaced(status: Any) -> bool:
        alive = [it["id"] for it in status["nodes"] if it["state"] == "alive"]
        return len(alive) == 3 and old not in alive

    cluster.wait(is_replaced)
    run(f"node remove n{old}")


def check_conversion() -> None:
    cluster = Cluster(1, 3)
    tree = cluster.mount("default")
    cluster.flags = f"{new_key('key')} --allow-plain-disks"
    run("node ok-to-stop 127.0.1.4 --wait")
    stop(cluster.nodes[2])
    cluster.nodes[2] = cluster.start_node(2)
    until("a warning", lambda: "is not encrypted" in Path("log").read_text())
    await_nodes(cluster, 0)
    passed("--allow-plain-disks starts a plain node, which is shown as plain")
    done = threading.Event()
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write_until, done, tree)
        try:
            for number in range(3):
                before = len(os.listdir(tree.root))
                replace_node(cluster, number)
                await_nodes(cluster, number + 1)
                assert len(os.listdir(tree.root)) > before, "the writer is stuck"
                passed(f"status and doctor follow the replacement of node {number + 1}")
        finally:
            done.set()
        count = writer.result()
    cluster.unmount("default")
    cluster.mount("default")
    for number in range(count):
        assert tree.get(str(number)) == random.Random(number).randbytes(20_000), number
    assert "all is well" in run("fsck")
    passed(f"the cluster is converted, and {count} files were written without an error")


def unlock(volume: Tree, name: str) -> tuple[Tree, Process]:
    view = Tree(name)
    words = "gocryptfs -q -fg -passfile passphrase"
    process = start(*words.split(), volume.root / "vault", view.root)
    until("gocryptfs", view.root.is_mount, pause=0.05)
    return view, process


def check_gocryptfs() -> None:
    mount_disk()
    cluster = Cluster(1, 3)
    first = cluster.create("private", "--exclusive")
    control = b"text-beside-the-vault"
    write_durably(first.root / "control", control)
    vault = first.root / "vault"
    sh(f"mkdir {vault}; gocryptfs -q -init -scryptn 10 -passfile passphrase {vault}")
    view, gocryptfs = unlock(first, "first-view")
    populate(view.root)
    expected = listing(view.root)
    run(f"sync {first.root}")

    second = Tree("second")
    words = f"mount {second.root} --volume private"
    run(words, 1, "exclusive")
    successor = spawn(f"{words} --wait 1min")
    kill(cluster.mounts.pop("private"), gocryptfs)
    until("the takeover", second.root.is_mount)
    view, gocryptfs = unlock(second, "second-view")
    assert_equal(expected, view.root)
    write_durably(view.root / "secret-later-name", b"secret-later-content")
    passed("gocryptfs reads and writes after a takeover")

    sh(f"umount {view.root}")
    assert gocryptfs.wait(60) == 0
    for process in successor, *cluster.nodes:
        stop(process)
    hidden = TREE_TEXTS | {"secret-later-name", "secret-later-content", "open sesame"}
    found = search_disk(1, {it.encode() for it in hidden} | {control})
    assert found == {control}, found
    passed("the nodes' disk holds only the text that was written beside gocryptfs")


def check_volume() -> None:
    cluster = Cluster(1, 3, new_key("key"))
    cluster.flags = ""
    cluster.nodes.append(cluster.start_node(3))
    run("volume create music --replicas all")
    write_durably(cluster.mount("music").root / "song", scattered(b"control-content", MIB))
    cluster.wait(lambda it: len(it["nodes"]) == 4 and it["health"] == "ok")
    run("volume set music --disks encrypted", 1, "polyfs volume copy music")
    run("volume create vault --disks encrypted", 0, "get no metadata")
    populate(cluster.mount("vault").root)
    cluster.nodes.append(cluster.start_node(4))
    run("volume clone vault twin")
    cluster.wait(lambda it: len(it["nodes"]) == 5 and it["health"] == "ok")
    texts, found = {it.encode() for it in TREE_TEXTS} | {b"control-content"}, set[bytes]()
    for path in [*Path("c1/n3").rglob("*"), *Path("c1/n4").rglob("*")]:
        with suppress(FileNotFoundError, IsADirectoryError):
            found |= {text for _, piece in pieces(path) for text in texts if text in piece}
    assert found == {b"control-content"}, found
    passed("plain nodes hold nothing of an encrypted volume, whenever they joined")


if __name__ == "__main__":
    main(check_image, check_keys, check_conversion, check_volume, check_gocryptfs)

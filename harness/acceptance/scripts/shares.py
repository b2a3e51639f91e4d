"""Follows docs/guides/shares.md while another mount changes the files: shares.py smb|nfs BINARY.

The script is the first process of new PID, mount and network namespaces. Overlays give it the
servers from POLYFS_CACHE, and an /etc of its own.
"""

import contextlib
import fcntl
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import nfs_client
from manual import code_block
from testkit.checks import passed
from testkit.commands import isolate, kill
from testkit.machines import ENVIRONMENT, WORK, attempt, sh, until

CACHE = os.environ.get("POLYFS_CACHE", "/var/tmp/polyfs-tools")
GATEWAY = "10.0.0.1"
OTHER = WORK / "other/share"
documented = partial(code_block, ["shares.md"])


def prepare(package: str, binary: str) -> None:
    isolate()
    assert Path(CACHE, package).is_dir(), f"no {package}: run `cargo xtask install`"
    ENVIRONMENT["PATH"] = f"{WORK}/bin:{ENVIRONMENT['PATH']}"
    ENVIRONMENT["POLYFS_WAYPOINT"] = "127.0.0.1"
    sh(f"""ip address add {GATEWAY}/24 dev lo
        for it in /run /srv /var/{{cache,lib,log}}; do mount -t tmpfs -o mode=755 empty $it; done
        mkdir bin other /run/{{upper,work}}; ln -s {binary} bin/polyfs
        mount -t overlay -o lowerdir={CACHE}/{package}/usr:/usr overlay /usr
        mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc
        echo "127.0.0.1 localhost $HOSTNAME" >/etc/hosts; sed -i /^alice:/d /etc/{{passwd,group}}
        polyfs node --data data --listen 127.0.0.1:7791 --serve-waypoint >node.log 2>&1 &""")
    until("the cluster is up", lambda: attempt("polyfs volume list").returncode == 0)
    sh(documented("The volume"))
    sh("polyfs mount other --volume files --daemon")


def serve(port: int, command: str) -> subprocess.Popen[bytes]:
    server = subprocess.Popen(
        command.split(), env=ENVIRONMENT, stdin=subprocess.DEVNULL
    )
    until(f"port {port} is open", lambda: sh(f"ss -Hltn sport = {port}"), limit=60)
    return server


def fails(code: str, call: Callable[[], object]) -> None:
    try:
        result = call()
    except OSError as error:
        assert code in str(error), error
    else:
        raise AssertionError(f"expected {code}, got {result!r}")


class Smb:
    """One connection, so that one process of the server handles all requests."""

    def __init__(self) -> None:
        self.process = subprocess.Popen(
            ["stdbuf", "-i0", "-o0", "smbclient", f"//{GATEWAY}/files", "-Ualice%test"],
            env=ENVIRONMENT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def call(self, *words: str) -> str:
        assert self.process.stdin and self.process.stdout
        print(*words, "\npwd", file=self.process.stdin, flush=True)
        text = ""
        while "Current directory is" not in (line := self.process.stdout.readline()):
            assert line, text
            text += line
        # allinfo also tries the snapshots from before the file was created.
        if re.search(r"(?m)^(?!pathinfo\(@GMT).*NT_STATUS", text):
            raise OSError(text)
        return text

    def get(self, path: str) -> bytes:
        self.call("get", path, "local")
        return Path("local").read_bytes()

    def put(self, path: str, data: bytes) -> None:
        Path("local").write_bytes(data)
        self.call("put", "local", path)

    def names(self, directory: str = "") -> set[str]:
        return set(re.findall(r"(?m)^  (\w\S*)", self.call("ls", f"{directory}/*")))

    def versions(self, path: str) -> set[str]:
        return set(re.findall(r"(@GMT\S+)\ncreate_time", self.call("allinfo", path)))


@contextlib.contextmanager
def appending(path: Path) -> Iterator[list[bytes]]:
    """Yields the lines whose write has returned. The file stays open and unsynced."""
    lines: list[bytes] = []
    stop = threading.Event()
    with path.open("ab", buffering=0) as file:

        def append() -> None:
            while not stop.wait(0.005):
                line = b"%d\n" % len(lines)
                file.write(line)
                lines.append(line)

        writer = threading.Thread(target=append, daemon=True)
        writer.start()
        yield lines
        assert writer.is_alive()
        stop.set()
        writer.join()


def check_coherence(client: Smb | nfs_client.Client, missing: str) -> None:
    with appending(OTHER / "log") as lines:
        for size in 10, 10, 3 << 20, 5000, 0, 70000:
            for name in "file", "new":
                data = os.urandom(size)
                (OTHER / name).write_bytes(data)
                (OTHER / name).rename(OTHER / "file")
                assert client.get("/file") == data
            fails(missing, lambda: client.get("/brief"))
            (OTHER / "brief").write_bytes(b"brief")
            assert client.names() == {"log", "file", "brief"}
            assert client.get("/brief") == b"brief"
            (OTHER / "brief").unlink()
            assert client.names() == {"log", "file"}
            written = b"".join(lines)
            assert client.get("/log").startswith(written)
    passed("a client sees another mount's writes, renames and deletes at once")

    names = {f"{number:0200}" for number in range(60)}
    for name in names:
        (OTHER / name).touch()
    assert client.names() == names | {"log", "file"}
    passed("a long listing is complete")

    data = os.urandom(100_000)
    client.call("mkdir", "/folder")
    client.put("/draft", data)
    client.call("rename", "/draft", "/folder/report")
    assert (OTHER / "folder/report").read_bytes() == data
    assert (OTHER / "folder/report").owner() == "alice"
    (OTHER / "file").chmod(0o600)
    fails("ACCESS", lambda: client.get("/file"))
    passed("the other mount sees a client's changes, and its chmod applies")


def check_previous_versions(client: Smb) -> None:
    def newest(prefix: str) -> str:
        # Samba lists the snapshots again only for a time after its last listing.
        time.sleep(1)
        names = sorted((OTHER.parent / ".snapshots").glob(f"{prefix}-*"))
        taken = time.strptime(names[-1].name.partition("Z")[0], f"{prefix}-%Y%m%dT%H%M%S")
        return time.strftime("@GMT-%Y.%m.%d-%H.%M.%S", taken)

    report = OTHER / "folder/report"
    report.write_bytes(b"first")
    sh("polyfs snapshot schedule files weekly:2")
    until("a scheduled snapshot", lambda: "auto-7d" in sh("ls other/.snapshots"), limit=30)
    first = newest("auto-7d")
    report.write_bytes(b"second")
    sh(documented("Previous Versions"))
    sh("polyfs snapshot create files@undated")
    second = newest("manual")
    report.write_bytes(b"third")
    assert {first, second} <= client.versions("folder/report")
    assert client.get(f"{first}/folder/report") == b"first"
    assert client.get(f"{second}/folder/report") == b"second"
    fails("NT_STATUS", lambda: client.put(f"{first}/folder/report", b"changed"))
    assert client.get("folder/report") == b"third"
    report.unlink()
    assert client.names(f"{first}/folder") == {"report"}
    client.call("scopy", f"{first}/folder/report", "folder/report")
    assert report.read_bytes() == b"first"
    passed("Previous Versions lists snapshots, and restores a deleted file")


def smb(binary: str) -> None:
    prepare("samba", binary)
    sh("mkdir -p /{etc,run,var/{cache,log}}/samba /var/lib/samba/private")
    Path("/etc/samba/smb.conf").write_text(documented("SMB"))
    sh(r"printf 'test\ntest\n' | smbpasswd -s -a alice")
    serve(445, "smbd --foreground --debug-stdout")
    client = Smb()
    check_coherence(client, "OBJECT_NAME_NOT_FOUND")
    client.put("folder/report:Zone.Identifier", b"stream")
    assert client.get("folder/report:Zone.Identifier") == b"stream"
    with (OTHER / "log").open("r+b") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        fails("LOCK_CONFLICT", lambda: client.get("log"))
        fcntl.lockf(file, fcntl.LOCK_UN)
        fcntl.flock(file, fcntl.LOCK_EX)
        assert client.get("log")
    passed("another mount's fcntl lock stops a client, and its flock does not")
    check_previous_versions(client)
    sh("polyfs reload /srv/files")
    assert client.get("folder/report") == b"first"
    sh("umount --lazy /srv/files")
    done = attempt(f"smbclient //{GATEWAY}/files -Ualice%test -c ls")
    assert "tree connect failed" in done.stdout, done
    passed("a connection survives a reload, and an unmounted volume is not served")


def check_nfs_locks(connect: Callable[[], nfs_client.Client]) -> None:
    with (OTHER / "folder/report").open("r+b") as file:
        lock = partial(fcntl.lockf, file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        client = connect()
        handle = client.open("/folder/report")
        client.lock(handle, nfs_client.TRY_LOCK)
        fails("temporarily unavailable", lock)
        client.lock(handle, nfs_client.UNLOCK)
        lock()
        fails("DENIED", lambda: client.lock(handle, nfs_client.TRY_LOCK))
    passed("the locks of a client and of another mount exclude each other")


def nfs(binary: str) -> None:
    prepare("nfs-ganesha", binary)
    sh("mkdir -p /{etc,run,var/lib/nfs}/ganesha")
    Path("/etc/ganesha/ganesha.conf").write_text(documented("NFS"))
    start = partial(serve, 2049, f"ganesha.nfsd -F -L {WORK}/ganesha.log")
    server = start()
    connect = partial(nfs_client.Client, GATEWAY, "/files", OTHER.stat().st_uid)
    client = connect()
    check_coherence(client, "NOENT")
    check_nfs_locks(connect)
    client = connect()
    handle = client.open("/folder/report")
    for data in b"short", b"much longer":
        (OTHER / "folder/report").write_bytes(data)
        assert (client.size(handle), client.read(handle)) == (len(data), data)
        sh("polyfs reload /srv/files")
    passed("an open file follows another mount's writes, and survives a reload")

    kill(server)
    device = os.stat("/srv/files").st_dev
    [mount] = re.findall("polyfs mount .*", documented("The volume"))
    sh(f"mkdir old; mount --move /srv/files old; {mount}")
    assert os.stat("/srv/files").st_dev != device
    start()
    assert connect().size(handle) == len(data)
    passed("a file handle survives a new mount and a new server")


if __name__ == "__main__":
    {"smb": smb, "nfs": nfs}[sys.argv[1]](sys.argv[2])

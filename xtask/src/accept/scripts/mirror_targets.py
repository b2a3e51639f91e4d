"""Mirror targets on loopback, with access to their files that does not use PolyFS."""

import contextlib
import hashlib
import hmac
import http.client
import json
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

CONTROL = ".polyfs-mirror"


def sh(script: str) -> None:
    subprocess.check_call(["bash", "-euc", script])


def until(what: str, condition: Callable[[], object], pause: float = 0.2) -> None:
    deadline = time.monotonic() + 120
    while True:
        with contextlib.suppress(FileNotFoundError, ConnectionError):
            if condition():
                return
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(pause)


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


def serve(port: int, *command: str | Path) -> None:
    with open("server.log", "a") as log:
        server = subprocess.Popen(command, stdout=log, stderr=log)

    def listens() -> bool:
        assert server.poll() is None, Path("server.log").read_text()
        with socket.create_connection(("127.0.0.1", port)):
            return True

    until(f"{command[0]} listens", listens)


def sftp(tools: Path) -> Tree:
    """Starts OpenSSH for an unprivileged user that only this mount namespace has."""
    tree, here, package = Tree("sftp/copy"), Path.cwd(), tools / "openssh-server/usr"
    sh("""mkdir -p /run/sshd
        for key in host user; do ssh-keygen -qt ed25519 -N '' -f $key; done
        echo "127.0.0.1 $(cat host.pub)" >known_hosts
        { cat /etc/passwd; echo 'sshd:*:4241:4241::/:/bin/false'
          echo 'mirror:*:4242:4242::/:/bin/sh'; } >passwd
        mount --bind passwd /etc/passwd
        chown -R mirror sftp""")
    options = [
        "ListenAddress=127.0.0.1",
        f"HostKey={here}/host",
        f"AuthorizedKeysFile={here}/user.pub",
        "StrictModes=no",
        "Subsystem=sftp internal-sftp",
    ]
    for helper in package.glob("lib/openssh/sshd-*"):
        options.append(f"{helper.name.replace('-', '')}Path={helper}")
    serve(22, package / "sbin/sshd", "-Def/dev/null", *(f"-o{it}" for it in options))
    os.environ["POLYFS_SSH_COMMAND"] = (
        "ssh -F none -i user -oIdentityAgent=none -oUserKnownHostsFile=known_hosts"
    )
    tree.url = f"sftp://mirror@127.0.0.1{tree.root}"
    return tree


def ftp(tools: Path) -> Tree:
    tree = Tree("ftp/copy")
    sh("mkdir -p /run/empty; chown daemon ftp/copy")
    settings = f"""listen=YES listen_address=127.0.0.1 secure_chroot_dir=/run/empty
        anonymous_enable=YES ftp_username=daemon anon_root={tree.root.parent}
        write_enable=YES anon_upload_enable=YES anon_mkdir_write_enable=YES
        anon_other_write_enable=YES anon_umask=022 anon_world_readable_only=NO
        seccomp_sandbox=NO isolate=NO isolate_network=NO"""
    Path("vsftpd.conf").write_text("\n".join(settings.split()) + "\n")
    serve(21, tools / "vsftpd/usr/sbin/vsftpd", "vsftpd.conf")
    tree.url = "ftp://anonymous:test-password@127.0.0.1/copy"
    return tree


class Bucket(Tree):
    """A prefix in a SeaweedFS bucket."""

    HOST, KEY, SECRET = "127.0.0.1:8333", "test-key", "test-password"

    def __init__(self, tools: Path) -> None:
        super().__init__("s3")
        self.url = "s3://bucket/copy"
        credentials = [{"accessKey": self.KEY, "secretKey": self.SECRET}]
        user = {"name": "test", "credentials": credentials, "actions": ["Admin"]}
        Path("s3.json").write_text(json.dumps({"identities": [user]}))
        words = """-logtostderr server -dir=s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 -s3
            -s3.config=s3.json -master.telemetry=false -master.peers=none
            -master.volumeSizeLimitMB=64 -volume.max=64 -volume.minFreeSpace=0
            -filer.localSocket=filer.sock -s3.localSocket=s3.sock"""
        serve(8333, tools / "bin/weed", *words.split())
        os.environ.update(
            AWS_ENDPOINT_URL=f"http://{self.HOST}",
            AWS_ACCESS_KEY_ID=self.KEY,
            AWS_SECRET_ACCESS_KEY=self.SECRET,
            AWS_REGION="us-east-1",
            # A loopback endpoint must bypass this closed port.
            HTTP_PROXY="http://127.0.0.1:1",
        )
        until("a bucket", lambda: self.request("PUT", "") is not None)
        until("an object", lambda: self.request("PUT", "/copy2", b"x") is not None)

    def request(self, verb: str, key: str, body: bytes = b"", query: str = "") -> bytes:
        """Sends a request with AWS Signature Version 4."""
        path = quote(f"/bucket{key}")
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        digest = hashlib.sha256(body).hexdigest()
        headers = {"host": self.HOST, "x-amz-content-sha256": digest, "x-amz-date": now}
        names, scope = ";".join(headers), f"{now[:8]}/us-east-1/s3/aws4_request"
        lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
        canonical = f"{verb}\n{path}\n{query}\n{lines}\n{names}\n{digest}"
        hashed = hashlib.sha256(canonical.encode()).hexdigest()
        signature = f"AWS4{self.SECRET}".encode()
        for part in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashed}"]:
            signature = hmac.digest(signature, part.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self.KEY}/{scope}, "
            f"SignedHeaders={names}, Signature={signature.hex()}"
        )
        with contextlib.closing(http.client.HTTPConnection(self.HOST)) as connection:
            connection.request(verb, f"{path}?{query}", body, headers)
            response = connection.getresponse()
            if response.status >= 300:
                raise ConnectionError(response.read())
            return response.read()

    def names(self) -> Iterator[str]:
        token: dict[str, str] = {}
        while True:
            query = urlencode({**token, "list-type": 2}, quote_via=quote)
            page = ElementTree.fromstring(self.request("GET", "", query=query))
            for key in (it.text or "" for it in page.findall("{*}Contents/{*}Key")):
                if key != "copy2" and not key.endswith("/"):
                    assert key.startswith("copy/"), f"outside the target: {key}"
                    yield key.removeprefix("copy/")
            if not (following := page.findtext("{*}NextContinuationToken")):
                return
            token = {"continuation-token": following}

    def get(self, name: str) -> bytes:
        return self.request("GET", f"/copy/{name}")

    def put(self, name: str, content: bytes) -> None:
        self.request("PUT", f"/copy/{name}", content)

    def delete(self, name: str) -> None:
        self.request("DELETE", f"/copy/{name}")

    def staged_bytes(self) -> int:
        return self.stored_bytes()

    def await_cleanup(self) -> None:
        """Waits for the server's next removal of emptied directories."""
        self.put("sentinel/file", b"")
        self.delete("sentinel/file")
        line = b"deleting empty folder /buckets/bucket/copy/sentinel"
        until("a cleanup", lambda: line in Path("server.log").read_bytes())

    @contextlib.contextmanager
    def unmounted(self) -> Iterator[None]:
        objects = {name: self.get(name) for name in self.names()}
        for name in objects:
            self.delete(name)
        yield
        assert not list(self.names())
        for name, content in objects.items():
            self.put(name, content)

    @contextlib.contextmanager
    def unlistable(self) -> Iterator[None]:
        os.environ["AWS_SECRET_ACCESS_KEY"] = "wrong"
        yield
        os.environ["AWS_SECRET_ACCESS_KEY"] = self.SECRET


TARGETS: dict[str, Callable[[Path], Tree]] = {
    "directory": lambda _: Tree("directory/copy"),
    "sftp": sftp,
    "ftp": ftp,
    "s3": Bucket,
}

"""Mirror targets on loopback, with access to their files that does not use PolyFS."""

import base64
import contextlib
import ctypes
import hashlib
import hmac
import http.client
import json
import os
import socket
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

from testkit.checks import Poller
from testkit.commands import Process, sh, spawn
from testkit.trees import Tree

SSH_COMMAND = (
    "ssh -F none -i user -oIdentityAgent=none -oUserKnownHostsFile=known_hosts"
)
until = Poller(120, 0.2, ignores=(FileNotFoundError, ConnectionError))


def start(*command: str | Path) -> Process:
    return spawn(*command, log="server.log")


def serve(port: int, *command: str | Path) -> None:
    server = start(*command)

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
    os.environ["POLYFS_SSH_COMMAND"] = SSH_COMMAND
    tree.url = f"sftp://mirror@127.0.0.1{tree.root}"
    return tree


def rclone(tools: Path) -> Tree:
    """Starts rclone's SFTP server, which empties each file that it opens to write."""
    tree = Tree("rclone/copy")
    sh("""for key in host user; do ssh-keygen -qt ed25519 -N '' -f $key; done
        echo "[127.0.0.1]:2022 $(cat host.pub)" >known_hosts""")
    words = """serve sftp rclone --addr 127.0.0.1:2022 --key host --config rclone.conf
        --authorized-keys user.pub --cache-dir cache --dir-cache-time 0"""
    serve(2022, tools / "rclone/usr/bin/rclone", *words.split())
    os.environ["POLYFS_SSH_COMMAND"] = SSH_COMMAND
    tree.url = "sftp://mirror@127.0.0.1:2022/copy"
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


def pure_ftpd(tools: Path, limit: int) -> Tree:
    """Starts Pure-FTPd, whose listings end after `limit` entries."""
    tree, package = Tree("pure/copy"), tools / "pure-ftpd/usr"
    # The hash of the password. The kind that pure-pw makes costs seconds per login.
    user = "mirror:$1$test$SToKVLqFIdSE.2vIa9lm91:4242:4242"
    Path("users").write_text(f"{user}::{tree.root.parent}/./{':' * 12}\n")
    sh(f"chown -R 4242:4242 pure; {package}/bin/pure-pw mkdb users.pdb -f users")
    words = f"""-H -S 127.0.0.1,2121 -l puredb:{Path.cwd()}/users.pdb -L {limit}:8
        -f none -g pure.pid"""
    serve(2121, package / "sbin/pure-ftpd", *words.split())
    tree.url = "ftp://mirror:test-password@127.0.0.1:2121/copy"
    return tree


class Bucket(Tree):
    """A prefix in a SeaweedFS bucket."""

    HOST, KEY, SECRET = "127.0.0.1:8333", "test-key", "test-password"
    name, is_locked = "bucket", False

    def __init__(self, tools: Path) -> None:
        super().__init__("s3")
        self.url = "s3://bucket/copy"
        self.start_server(tools)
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

    def start_server(self, tools: Path) -> None:
        credentials = [{"accessKey": self.KEY, "secretKey": self.SECRET}]
        user = {"name": "test", "credentials": credentials, "actions": ["Admin"]}
        Path("s3.json").write_text(json.dumps({"identities": [user]}))
        words = """-logtostderr server -dir=s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 -s3
            -s3.config=s3.json -master.telemetry=false -master.peers=none
            -master.volumeSizeLimitMB=64 -volume.max=64 -volume.minFreeSpace=0
            -filer.localSocket=filer.sock -s3.localSocket=s3.sock"""
        # Its parts connect through fixed socket paths in /tmp, which two servers would share.
        isolated = ["unshare", "-m", "sh", "-ec", 'mount -t tmpfs tmp /tmp; exec "$@"']
        serve(8333, *isolated, "sh", tools / "bin/weed", *words.split())

    def request(self, verb: str, key: str, body: bytes = b"", query: str = "") -> bytes:
        """Sends a request with AWS Signature Version 4."""
        path = quote(f"/{self.name}{key}")
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        digest = hashlib.sha256(body).hexdigest()
        headers = {"host": self.HOST, "x-amz-content-sha256": digest, "x-amz-date": now}
        if self.is_locked and (verb, key, query) == ("PUT", "", ""):
            headers["x-amz-bucket-object-lock-enabled"] = "true"
        checksum = hashlib.md5(body, usedforsecurity=False).digest()
        headers["content-md5"] = base64.b64encode(checksum).decode()
        headers = dict(sorted(headers.items()))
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
        # A runner saves the progress of an upload only once a second.
        time.sleep(1)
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


class CephBucket(Bucket):
    """A prefix in a bucket on a one-node Ceph cluster in memory."""

    def use_object_lock(self) -> None:
        """Moves to a new, empty bucket that retains every version."""
        self.name, self.url, self.is_locked = "locked", "s3://locked/copy", True
        self.request("PUT", "")
        rule = """<ObjectLockConfiguration>
            <ObjectLockEnabled>Enabled</ObjectLockEnabled>
            <Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days>
            </DefaultRetention></Rule></ObjectLockConfiguration>"""
        self.request("PUT", "", rule.encode(), "object-lock=")

    def start_server(self, tools: Path) -> None:
        programs, cluster = tools / "radosgw/usr/bin", uuid.uuid4()
        (classes,) = (tools / "radosgw/usr/lib").glob("**/rados-classes")
        config = self.root / "ceph.conf"
        settings = f"""fsid={cluster} mon_host=v2:127.0.0.1:3300 public_addr=127.0.0.1
            auth_cluster_required=none auth_service_required=none
            auth_client_required=none ms_mon_client_mode=crc
            run_dir={self.root} admin_socket= log_file=/dev/null
            mon_cluster_log_file=/dev/null crash_dir={self.root}
            plugin_dir={classes.parent}/ceph osd_class_dir={classes}
            erasure_code_dir={classes.parent}/ceph/erasure-code
            mon_data={self.root}/mon mon_data_avail_crit=0 paxos_propose_interval=0.02
            osd_data={self.root}/osd osd_objectstore=memstore
            osd_pool_default_size=1 osd_pool_default_pg_num=1
            osd_pool_default_pgp_num=1 rgw_rados_pool_pg_num_min=1
            osd_crush_chooseleaf_type=0 rgw_data={self.root} rgw_data_log_num_shards=1
            rgw_gc_max_objs=1 rgw_lc_max_objs=1 rgw_thread_pool_size=16
            rgw_dns_name=localhost"""
        lines = [*settings.split(), f"rgw_frontends=beast endpoint={self.HOST}"]
        config.write_text("\n".join(["[global]", *lines, ""]))
        os.environ["CEPH_CONF"] = str(config)
        sh(f"""cd {self.root}; mkdir osd; exec >>../server.log 2>&1
            {programs}/monmaptool --create --fsid {cluster} \\
                --addv a '[v2:127.0.0.1:3300]' monmap
            {programs}/ceph-mon -i a --mkfs --monmap monmap""")
        serve(3300, programs / "ceph-mon", "-f", "-i", "a")
        self.register_osd()
        sh(f"{programs}/ceph-osd -i 0 --mkfs >>server.log 2>&1")
        start(programs / "ceph-osd", "-f", "-i", "0")
        sh(f"""{programs}/radosgw-admin user create --uid test --display-name test \\
            --access-key {self.KEY} --secret {self.SECRET} >>server.log 2>&1""")
        libraries = f"LD_LIBRARY_PATH={classes.parent}"
        serve(8333, "env", libraries, programs / "radosgw", "-f")

    @staticmethod
    def register_osd() -> None:
        """Runs `ceph osd create`, whose program needs Debian's own Python."""
        rados, handle = ctypes.CDLL("librados.so.2"), ctypes.c_void_p()
        assert rados.rados_create(ctypes.byref(handle), None) == 0
        assert rados.rados_conf_read_file(handle, None) == 0
        assert rados.rados_connect(handle) == 0
        command = (ctypes.c_char_p * 1)(b'{"prefix": "osd create"}')
        one, zero, outputs = ctypes.c_size_t(1), ctypes.c_size_t(0), [None] * 4
        assert rados.rados_mon_command(handle, command, one, b"", zero, *outputs) == 0
        rados.rados_shutdown(handle)


TARGETS: dict[str, Callable[[Path], Tree]] = {
    "directory": lambda _: Tree("directory/copy"),
    "sftp": sftp,
    "ftp": ftp,
    "s3": Bucket,
}

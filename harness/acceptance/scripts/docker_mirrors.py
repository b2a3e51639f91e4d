"""Deploys the mirror and backup examples on a swarm of one host: docker_mirrors.py.

The servers run beside the switch, from the tools in POLYFS_CACHE.
"""

import asyncio
import contextlib
import os
import ssl
import threading
from pathlib import Path

import mirror_targets
from docker_hosts import Host, network
from docker_swarm import DEPLOY, SHARED, deploy, form
from mirror_targets import Bucket
from testkit.checks import passed
from testkit.machines import sh, until
from testkit.trees import Tree

SERVER = "10.77.0.254"
TOOLS = Path(os.environ["POLYFS_CACHE"])
AUTHORITY = """
version: "3.8"
services: {mirror: {configs: [{source: authority, target: /etc/ssl/certs/private.pem}]}}
configs: {authority: {external: true}}
"""


def await_files(what: str, target: Tree, expected: dict[str, bytes]) -> None:
    mirror_targets.until(what, lambda: target.files() == expected, pause=1)
    passed(what)


def sftp(host: Host) -> None:
    target = Tree("sftp/copy")
    sh("for key in server user; do ssh-keygen -qt ed25519 -N '' -f $key; done")
    words = f"""serve sftp sftp --addr {SERVER}:2022 --key server --config rclone.conf
        --authorized-keys user.pub --cache-dir cache --dir-cache-time 0"""
    mirror_targets.start(TOOLS / "rclone/usr/bin/rclone", *words.split())
    host.sh(f"""docker secret create mirror-key user
        echo "[{SERVER}]:2022 $(cat server.pub)" | docker config create mirror-known-hosts -
        export VOLUME=shared TARGET=sftp://me@{SERVER}:2022/copy
        {DEPLOY} -c "$STACKS/examples/mirror-sftp.yml" sftp""")
    await_files("the volume is mirrored over SFTP", target, {"hello": b"hello\n"})

    # A mirror that had lost its state would delete nothing.
    host.sh("docker service scale -d sftp_mirror=0")
    until("the mirror stops", lambda: not host.sh("docker ps -q -f name=sftp_mirror"))
    host.sh(f"docker run --rm {SHARED} app sh -c 'rm /data/hello; echo new >/data/new'")
    host.sh("docker service scale -d sftp_mirror=1")
    await_files("a new task continues from the state", target, {"new": b"new\n"})
    host.sh("docker stack rm sftp")


async def terminate_tls() -> None:
    """Serves the bucket with TLS."""

    async def relay(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(sink):
            while data := await source.read(1 << 16):
                sink.write(data)
                await sink.drain()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        responses, requests = await asyncio.open_connection(*Bucket.HOST.split(":"))
        await asyncio.gather(relay(reader, requests), relay(responses, writer))

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain("tls.pem", "tls.key")
    server = await asyncio.start_server(serve, SERVER, 8443, ssl=context)
    await server.serve_forever()


def s3(host: Host) -> None:
    target = Bucket(TOOLS)
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    sh(f"""{new} -subj /CN=authority -keyout ca.key -out ca.pem
        {new} -subj /CN=server -keyout tls.key -out tls.pem -CA ca.pem -CAkey ca.key \
            -addext subjectAltName=IP:{SERVER} -addext basicConstraints=CA:FALSE""")
    threading.Thread(target=asyncio.run, args=[terminate_tls()], daemon=True).start()
    Path("keys.env").write_text(f"""AWS_ENDPOINT_URL=https://{SERVER}:8443
        AWS_ACCESS_KEY_ID={Bucket.KEY}\nAWS_SECRET_ACCESS_KEY={Bucket.SECRET}\n""")
    Path("authority.yml").write_text(AUTHORITY)
    host.sh("docker secret create mirror-s3 keys.env")
    stack = f'VOLUME=shared TARGET={target.url} {DEPLOY} -c "$STACKS/examples/mirror-s3.yml"'
    host.sh(f"{stack} s3")
    log = "docker service logs s3_mirror 2>&1"
    until("an unknown authority is refused", lambda: "UnknownIssuer" in host.poll(log))
    host.sh(f"docker config create authority ca.pem; {stack} -c authority.yml s3")
    await_files("the volume is mirrored to S3 with TLS", target, {"new": b"new\n"})
    assert Bucket.SECRET not in host.sh("docker service inspect s3_mirror")


def back_up(host: Host, stack: str, target: str, files: str) -> None:
    """Deploys a schedule, and restores its first backup in a task of that service."""
    host.sh(f"TARGET={target} {DEPLOY} {files} {stack}")
    log = f"docker service logs {stack}_schedule 2>&1"
    until(f"a backup on {target}", lambda: "backups remain" in host.poll(log))
    load = "[ ! -e backup-credentials ] || . ./backup-credentials"
    task = f"""docker exec -w /run/secrets "$(docker ps -q -f name={stack}_schedule)" \
        sh -ac '{load}; polyfs backup "$@" --passphrase-file backup-passphrase' sh"""
    restore = f"{task} restore {target} --volume shared"
    host.refuses(f"{restore} --to-dir /tmp/out", "container's own filesystem")
    host.refuses(f"{task} create shared /tmp/out", "container's own filesystem")
    host.sh(f"{restore} --to-volume {stack}")
    volume = SHARED.replace("shared", stack)
    assert host.sh(f"docker run --rm {volume} app cat /data/new") == "new"
    host.sh(f"docker stack rm {stack}")
    passed(f"a backup on {target} restores")


def backups(host: Host) -> None:
    Path("authority.yml").write_text(AUTHORITY.replace("mirror", "schedule"))
    host.sh(f"""docker stack rm s3
        echo open sesame | docker secret create backup-passphrase -
        docker secret create backup-credentials keys.env
        docker secret create backup-key user
        echo "[{SERVER}]:2022 $(cat server.pub)" | docker config create backup-known-hosts -""")
    files = '-c "$STACKS/examples/backup.yml" -c authority.yml'
    back_up(host, "backup-s3", "s3://bucket/backups", files)
    files = '-c "$STACKS/examples/backup-sftp.yml"'
    back_up(host, "backup-sftp", f"sftp://me@{SERVER}:2022/backups", files)


if __name__ == "__main__":
    with network(1) as (only,):
        form([only], "manager")
        deploy(only)
        try:
            sftp(only)
            s3(only)
            backups(only)
        except AssertionError:
            tasks = "$(docker ps -aq -f name=mirror -f name=schedule)"
            logs = f"for it in {tasks}; do docker logs $it; done"
            print(only.attempt(logs).stderr[-2000:])
            raise

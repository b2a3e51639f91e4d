"""Tests the stack and its examples on a real swarm: docker_swarm.py lifecycle|managers."""

import json
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from docker_hosts import Host, network
from testkit.checks import passed, timed
from testkit.commands import Done, is_healthy
from testkit.machines import attempt, sh, until

DEPLOY = "docker stack deploy --resolve-image never"
STACK = f'{DEPLOY} -c "$STACKS/polyfs.yml" polyfs'
SECRET = "docker run --rm polyfs secret new | docker secret create polyfs -"
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"))
SHARED = "--mount source=shared,target=/data,volume-driver=polyfs"
BACKGROUND = ThreadPoolExecutor()

# One image, made of this machine's programs, stands in for both images of the examples.
SERVERS = f"""
programs="$(which bash dd env flock nginx setpriv sh sleep timeout install)
    $(echo {POSTGRES}/{{postgres,initdb}} {POSTGRES}/../lib/{{amcheck,plpgsql,dict_snowball}}.so)"
mkdir -p servers/{{bin,etc/nginx,run/postgresql,tmp,var/lib/nginx,var/log/nginx,var/lib/postgresql/data}}
cd servers
ldd $programs | grep -o '/lib[^ ]* (' | tr -d '(' | sort -u | xargs cp -L --parents -t . $programs
cp -a --parents /usr/share/postgresql /usr/share/zoneinfo .
chmod -R a+rX .
ln -s /usr/bin/sh bin/sh; ln -s /run var/run
chmod 1777 tmp run/postgresql var/lib/postgresql/data
printf '%s::/:/bin/sh\\n' root:x:0:0 nginx:x:101:101 postgres:x:999:999 >etc/passwd
echo nginx:x:101: >etc/group
echo 'daemon off; user nginx; events {{}} http {{ include conf.d/*.conf; }}' >etc/nginx/nginx.conf
install /dev/stdin bin/docker-entrypoint.sh <<'END'
#!/bin/sh -e
run="setpriv --reuid 999 --regid 999 --clear-groups {POSTGRES}"
if [ ! -e $PGDATA/PG_VERSION ]; then
    install -d -o 999 -m 700 $PGDATA
    $run/initdb --data-checksums --pwfile $POSTGRES_PASSWORD_FILE
    echo 'host all all all trust' >>$PGDATA/pg_hba.conf
fi
exec $run/postgres -c listen_addresses=0.0.0.0
END
tar cf ../servers.tar .
"""
PUBLISH = """
version: "3.8"
services: {postgres: {ports: [{target: 5432, published: 5432, mode: host}]}}
"""
# Exits on the first failed call. It holds a descriptor and a lock throughout.
WRITER = """
mkdir /data/$(hostname); cd /data/$(hostname); exec 3>>log; flock 3; n=0
until [ -e /data/stop ]; do
    n=$((n + 1)); echo $n >&3; echo $n >new; sync log new; mv new count
    [ "$(cat count)" = $n ]; sleep 0.2
done
[ "$(seq $n)" = "$(cat log)" ]; echo $n
"""


def join(host: Host, manager: Host, role: str) -> None:
    token = manager.sh(f"docker swarm join-token -q {role}")
    host.sh(f"docker swarm join --token {token} {manager.address}")


def form(hosts: list[Host], role: str) -> None:
    for host in hosts:
        host.power_on()
    for host in hosts:
        host.load_images()
    hosts[0].sh(f"docker swarm init --advertise-addr {hosts[0].address}")
    for host in hosts[1:]:
        join(host, hosts[0], role)


def load_servers(host: Host) -> None:
    host.sh("docker import -c 'CMD [\"nginx\"]' servers.tar nginx:stable")
    entrypoint = """-c 'ENTRYPOINT ["docker-entrypoint.sh"]' -c 'CMD ["postgres"]'"""
    host.sh(f"docker import {entrypoint} servers.tar postgres:17")
    host.sync()


def await_health(hosts: list[Host]) -> None:
    def has_settled() -> bool:
        """A manager that returns can force Swarm into an election."""
        views = "".join(host.poll("docker node ls") + "\n" for host in hosts)
        count = views.count("HOSTNAME")
        has_all_managers = views.count("Reachable") == count * (count - 1)
        is_ready = views.count("Ready") == count * len(hosts) > 0
        return is_ready and has_all_managers and "Unreachable" not in views

    until("the swarm has settled", has_settled)
    until(f"{len(hosts)} nodes are healthy", lambda: is_healthy(hosts[0].status(), len(hosts)))
    until("all agents are healthy", lambda: all(map(Host.agent_is_healthy, hosts)))


def deploy(manager: Host) -> None:
    write = "sh -ec 'echo hello >/data/hello; sync /data/hello; echo written'"
    create = (
        "docker service create -d --no-resolve-image --restart-condition on-failure"
    )
    with timed("deploy to first write", limit=60):
        manager.sh(f"{SECRET}; {STACK}; {create} --name hello {SHARED} app {write}")
        until(
            "a service writes",
            lambda: "written" in manager.poll("docker service logs hello"),
        )
    manager.sh("docker service rm hello")


def reads_hello(host: Host) -> bool:
    return host.poll(f"docker run --rm {SHARED} app cat /data/hello") == "hello"


def uploads(hosts: list[Host]) -> None:
    hosts[0].sh("echo 'web:{PLAIN}test' | docker secret create uploads-users -")
    hosts[0].sh(f'{DEPLOY} -c "$STACKS/examples/uploads.yml" web')
    sh("head -c 30M /dev/urandom >photo")
    put = f"curl -fsm 100 -u web:test -T photo http://{hosts[0].address}:8080/"
    until("nginx stores an upload", lambda: attempt(put).returncode == 0)
    for request in "", "-T photo", "-u web:wrong":
        url = f"http://{hosts[0].address}:8080/"
        code = sh(f"curl -sm 100 -o /dev/null -w '%{{http_code}}' {request} {url}")
        assert code == "401", (request, code)
    await_downloads(hosts)


def await_downloads(hosts: list[Host]) -> None:
    gets = [
        f"curl -fsm 100 -u web:test http://{host.address}:8080/photo | cmp - photo"
        for host in hosts
    ]
    until(
        "every host serves the upload", lambda: attempt("\n".join(gets)).returncode == 0
    )


class Database:
    """The PostgreSQL example, and the number of commits that it has acknowledged."""

    def __init__(self, hosts: list[Host]) -> None:
        Path("publish.yml").write_text(PUBLISH)
        hosts[0].sh("echo test | docker secret create postgres-password -")
        hosts[0].sh(f'{DEPLOY} -c "$STACKS/examples/postgres.yml" -c publish.yml db')
        self.host, self.commits = hosts[0], 0
        self.find(hosts)
        sh(self.client("pgbench -i"))

    def client(self, command: str) -> str:
        options = "dbname=postgres connect_timeout=20 tcp_user_timeout=10000 keepalives_idle=3 keepalives_interval=3"
        return (
            f"{POSTGRES}/{command} 'host={self.host.address} user=postgres {options}'"
        )

    def count(self) -> int:
        return int(sh(self.client("psql -Atc 'select count(*) from pgbench_history'")))

    def find(self, hosts: list[Host]) -> None:
        def responds(host: Host) -> bool:
            self.host = host
            return attempt(f"{POSTGRES}/pg_isready -h {host.address}").returncode == 0

        until("PostgreSQL is up", lambda: any(map(responds, hosts)), limit=600)

    def load(self) -> Future[Done]:
        """Runs pgbench until its connections break."""
        self.commits = self.count()
        run = BACKGROUND.submit(attempt, self.client("pgbench -n -c 2 -R 50 -T 380"))
        until("pgbench commits", lambda: self.count() > self.commits + 200)
        return run

    def verify(self, run: Future[Done]) -> None:
        [acknowledged] = re.findall(r"actually processed: (\d+)", run.result().stdout)
        found = self.count() - self.commits
        # Each of the two clients may have had one commit in flight.
        assert 0 <= found - int(acknowledged) <= 2, (found, acknowledged)
        sums = """select sum(delta) from pgbench_history union select sum(abalance) from pgbench_accounts
            union select sum(tbalance) from pgbench_tellers union select sum(bbalance) from pgbench_branches"""
        assert len(sh(self.client(f"psql -Atc '{sums}'")).split()) == 1
        sh(self.client("pg_amcheck --install-missing --heapallindexed"))
        passed(
            f"all {acknowledged} acknowledged commits are there; pg_amcheck is clean"
        )


def power_cut(hosts: list[Host], database: Database) -> None:
    run, failed = database.load(), database.host
    with timed("PostgreSQL failover"):
        failed.power_off()
        database.find([host for host in hosts if host is not failed])
    database.verify(run)
    failed.power_on()
    await_health(hosts)


def partition(hosts: list[Host], database: Database) -> None:
    run, isolated = database.load(), database.host
    sh(f"ip link set {isolated.name} nomaster")
    database.find([host for host in hosts if host is not isolated])
    sh(f"ip link set {isolated.name} master switch")
    await_health(hosts)
    until("its mount stops", lambda: not isolated.processes("--volume=db_data"))
    assert "postgres:" not in isolated.sh("on_host busybox ps -o args")
    database.verify(run)


def grow(hosts: list[Host]) -> None:
    new = hosts[-1]
    # Nodes are balanced only if they differ by a 16th of this.
    hosts[0].sh("polyfs settings set region_size 128MB")
    new.power_on()
    new.load_images()
    load_servers(new)
    join(new, hosts[0], "worker")

    def has_data() -> bool:
        nodes = [n for n in hosts[0].status()["nodes"] if new.address in n["address"]]
        return any(node["replicas"] and node["used_bytes"] > 4 << 20 for node in nodes)

    until("a fourth host joins and takes data", has_data)
    await_health(hosts)


def reboot(hosts: list[Host], database: Database) -> None:
    run = database.load()
    for host in hosts:
        host.power_off()
    with timed("reboot of all"):
        for host in hosts:
            host.power_on()
        database.find(hosts)
        await_downloads(hosts)
    database.verify(run)
    await_health(hosts)


def update(hosts: list[Host], database: Database) -> None:
    Path("writer.sh").write_text(WRITER)
    # The next release: the same program in a different file.
    sh(f"""cat '{hosts[0].state}/runtime/bin/polyfs' >binary; chmod +x binary
        echo next >note; objcopy --add-section .note.release=note binary""")
    hosts[0].sh('sh "$STACKS/rootfs.sh" binary next')
    for host in hosts:
        host.sh(
            "tar c -C next . | docker import -c 'ENTRYPOINT [\"/bin/polyfs\"]' - polyfs:next"
        )
        host.sh(f'docker run -d --name writer {SHARED} app sh -ec "$(cat writer.sh)"')
    command = database.client("pgbench -n -c 2 -R 20 -T 1000")
    pgbench = subprocess.Popen(f"exec {command} >pgbench.log 2>&1", shell=True)
    state = "docker service inspect -f '{{.UpdateStatus.State}}' polyfs_agent"
    with timed("stack update"):
        hosts[0].sh(f"POLYFS_IMAGE=polyfs:next {STACK}")
        until("the update completes", lambda: hosts[0].poll(state) == "completed", limit=600)
    assert pgbench.poll() is None and "error" not in Path("pgbench.log").read_text()
    pgbench.kill()
    for host in hosts:
        [node] = host.processes("polyfs", "node")
        workers = host.processes("polyfs-worker")
        assert len(workers) >= 2
        for pid in [node, *workers]:
            sh(f"cmp /proc/{pid}/exe next/bin/polyfs")
    hosts[0].sh(f"docker run --rm {SHARED} app touch /data/stop")
    for host in hosts:
        assert host.sh("docker wait writer") == "0", host.sh("docker logs writer 2>&1")
        assert int(host.sh("docker logs writer")) > 10
    passed("all nodes and workers run the new binary, and no call failed")


def remove(hosts: list[Host]) -> None:
    for host in hosts:
        host.sh("docker rm writer")
    hosts[1].sh(f"docker run -d --name user {SHARED} app sleep 1d")
    hosts[0].refuses("docker volume rm shared", hosts[1].address)
    hosts[1].sh("docker rm -f user")
    until(
        "an unused volume is removed", lambda: hosts[0].poll("docker volume rm shared")
    )
    hosts[0].sh("polyfs fsck")


def lifecycle(hosts: list[Host]) -> None:
    three = hosts[:3]
    sh(SERVERS)
    form(three, "manager")
    for host in three:
        load_servers(host)
    deploy(hosts[0])
    await_health(three)
    uploads(three)
    database = Database(three)
    power_cut(three, database)
    partition(three, database)
    grow(hosts)
    reboot(hosts, database)
    update(hosts, database)
    remove(hosts)


def managers(hosts: list[Host]) -> None:
    old, new, third, outsider = hosts
    form([old], "manager")
    deploy(old)
    cluster, node = old.status()["cluster_id"], old.processes("polyfs", "node")
    # The new host gets its image only when it is the sole manager, and the cluster is unreachable.
    new.power_on()
    new.await_engine()
    join(new, old, "manager")
    until(
        "the old manager is demoted", lambda: new.poll(f"docker node demote {old.name}")
    )
    role = "docker info -f '{{.Swarm.ControlAvailable}}'"
    until("it has stepped down", lambda: old.poll(role) == "false")
    until("the new one leads", lambda: "Leader" in new.poll("docker node ls"))
    listed = "docker info -f '{{len .Swarm.RemoteManagers}}'"
    until("one manager is left", lambda: new.poll(listed) == "1")
    firewall = "INPUT -i eth0 -p tcp --dport 7790:7791 -j DROP"
    old.sh(f"on_host iptables -A {firewall}")
    new.load_images()
    until("its node starts", lambda: new.processes("polyfs", "node"))
    assert len(json.loads((new.state / "settings.json").read_text())["waypoints"]) == 1
    time.sleep(20)  # Several times as long as a bootstrap takes.
    assert new.status()["cluster_id"] is None
    passed("an empty sole manager does not bootstrap")
    old.sh(f"on_host iptables -D {firewall}")
    until("it joins when the cluster is reachable", new.agent_is_healthy)

    third.power_on()
    third.load_images()
    join(third, new, "worker")
    await_health([old, new, third])
    assert third.status()["cluster_id"] == cluster and reads_hello(third)
    assert old.processes("polyfs", "node") == node
    passed("a worker joins through the new manager, and no node was restarted")

    outsider.power_on()
    outsider.load_images()
    outsider.sh(f"""docker run -d --name agent --network host -v /var/lib:/host \
        -v /var/run/docker.sock:/var/run/docker.sock -v '{old.state}/secret:/secret:ro' \
        -e POLYFS_SECRET_FILE=/secret -e POLYFS_WAYPOINT={new.address} polyfs docker agent""")
    until("a host outside the swarm mounts", lambda: reads_hello(outsider))
    assert not outsider.processes("polyfs", "node")

    # Restarting another node now would lose the quorum.
    third.kill("polyfs", "node", how=signal.SIGSTOP)
    until("a node is down", lambda: old.status()["health"] == "degraded")
    new.sh(
        "docker service update -d --update-parallelism 0 --env-add POLYFS_CAPACITY=9GB"
        " --env-add POLYFS_HEADROOM=1% polyfs_agent"
    )
    log = "docker logs $(docker ps -q -f name=agent) 2>&1"
    until("an update waits for it", lambda: "is down; start or remove" in old.poll(log))
    assert old.processes("polyfs", "node") == node
    third.kill("polyfs", "node")
    until(
        "the update continues", lambda: old.processes("node", "--capacity=9000000000")
    )
    assert old.processes("node", "--headroom=1%")


if __name__ == "__main__":
    with network(4) as all_hosts:
        {"lifecycle": lifecycle, "managers": managers}[sys.argv[1]](all_hosts)

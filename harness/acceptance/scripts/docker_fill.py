"""Tests the first fill of a volume from an image: docker_fill.py one-host|two-hosts."""

import signal
import sys
from concurrent.futures import Future, ThreadPoolExecutor

from docker_hosts import Host, network
from docker_single import CREATE, RUN, SERVE, install
from testkit.checks import passed, timed
from testkit.commands import Done, output
from testkit.machines import sh, until
from testkit.processes import frozen

BACKGROUND = ThreadPoolExecutor()
PARTIAL = "only a part of its image's files"


def build_site(host: Host, directories: int) -> str:
    """Imports the image `site`, and returns the number of its files."""
    host.sh(f"""for d in $(seq {directories}); do mkdir -p app/site/$d
            for f in $(seq 50); do echo $f >app/site/$d/$f; done; done
        tar c -C app . | docker import - site""")
    host.sync()
    return str(directories * 50)


def count(volume: str) -> str:
    return f"{RUN} --rm -v {volume}:/site site sh -c 'cat /site/*/* | wc -l'"


def count_after_fill(host: Host, volume: str) -> str:
    """Retries as Swarm does: on a busy machine, a fill outlasts a request."""
    while "still copying" in (done := host.attempt(count(volume))).stderr:
        pass
    return output(done)


def begin_fill(host: Host, volume: str) -> Future[Done]:
    """Returns while the copy is under way, with a durable part and a stopped engine."""
    host.sh(f"{CREATE} {volume}")
    [engine] = host.processes("dockerd")
    filling = BACKGROUND.submit(host.attempt, count(volume))
    until("the volume is mounted", lambda: host.processes(f"--volume={volume}"))
    [keeper, *_] = host.processes(f"--volume={volume}")
    sh(f"""root=/proc/{keeper}/root$(tail -zn1 /proc/{keeper}/cmdline | tr -d '\\0')
        until [ "$(ls $root)" ]; do sleep .05; done; kill -STOP {engine}; sync $root""")
    assert not filling.done(), filling.result()
    return filling


def one_host(host: Host) -> None:
    files = build_site(host, 4)
    host.sh(f"{CREATE} web; {SERVE} -v web:/a -v web:/b app sleep 1d")
    assert list(BACKGROUND.map(host.sh, [count("web")] * 3)) == [files] * 3
    host.refuses("polyfs docker refill web", "no interrupted fill")
    passed("containers that are created at once all get every file")

    host.sh(f"{CREATE} -o files=20 small")
    host.sh(f"{SERVE} --name early -v small:/data app sleep 1d")
    host.refuses(count("small"), "quota")
    host.sh("polyfs volume set small --files 100000")
    write = "docker exec early sh -c 'echo mine >/data/own && cat /data/own'"
    until("a running program writes", lambda: host.poll(write))
    host.refuses(count("small"), PARTIAL)
    assert host.sh("docker exec early cat /data/own") == "mine"
    snapshot = host.sh(
        "polyfs docker refill small | grep -o 'before-refill-[-0-9a-f]*'"
    )
    host.refuses("docker restart early", "create the container again")
    assert host.sh(count("small")) == files
    host.sh(f"{CREATE} -o from=small@{snapshot} saved")
    host.refuses(f"{RUN} --rm -v saved:/data app true", PARTIAL)
    host.sh("polyfs docker refill saved --keep")
    assert host.sh(f"{RUN} --rm -v saved:/data app cat /data/own") == "mine"
    passed("a failed copy is refused until it is redone, and no file is lost")


def two_hosts(first: Host, second: Host) -> None:
    second.power_on()
    second.load_images()
    second.sh(f"""cp {first.state}/secret {second.home}/lib/secret
        docker run -d --restart always --network host -v /var/lib:/host \
            -v /run/docker.sock:/var/run/docker.sock -e POLYFS_SECRET_FILE=/host/secret \
            -e POLYFS_WAYPOINT={first.address} polyfs docker agent""")
    until("the second host mounts", lambda: "data" in second.poll("docker volume ls"))
    # An optimised build must not finish the copy before `begin_fill` has stopped it.
    [files] = {build_site(host, 100) for host in (first, second)}
    first.sh(f"{CREATE} alone")
    with timed("fill"):
        second.sh("docker create -v alone:/site site true")

    filling = begin_fill(second, "web")
    waiting = BACKGROUND.submit(count_after_fill, first, "web")
    until("the other host has a mount", lambda: first.processes("--volume=web"))
    second.kill("dockerd", how=signal.SIGCONT)
    assert waiting.result() == filling.result().stdout.strip() == files
    passed("another host waits for the fill")

    filling = begin_fill(second, "paused")
    with frozen(second.pid):
        first.refuses(count("paused"), PARTIAL)
        first.sh("polyfs docker refill paused")
        assert first.sh(count("paused")) == files
        first.sh(f"{RUN} --rm -v paused:/site app sh -c 'truncate -s0 /site/*/*'")
    assert filling.result().returncode
    assert second.sh(count("paused")) == "0"
    passed("a copy that resumes after a pause overwrites nothing")

    begin_fill(second, "cut")
    second.power_off()
    second.power_on()
    second.await_engine()
    for host in first, second:
        host.refuses(count("cut"), PARTIAL)
    second.sh("polyfs docker refill cut")
    assert second.sh(count("cut")) == files
    passed("no container starts on a fill that a power cut has interrupted")


if __name__ == "__main__":
    with network(2, "--bridge none --iptables=false") as hosts:
        if sys.argv[1] == "one-host":
            install(hosts[0])
            one_host(hosts[0])
        else:
            hosts[0].power_on()
            hosts[0].load_images()
            hosts[0].sh(f"""docker swarm init --advertise-addr {hosts[0].address}
                {RUN} --rm polyfs secret new | docker secret create polyfs -
                docker stack deploy --resolve-image never -c "$STACKS/polyfs.yml" polyfs""")
            until("the agent is healthy", hosts[0].agent_is_healthy)
            hosts[0].sh(f"{CREATE} data")
            two_hosts(*hosts)

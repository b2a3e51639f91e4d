"""Names nodes by their hosts, with the units' settings: admin_names.py CASE BINARY REPOSITORY.

Runs in an empty directory, as the first process of new PID, mount and network namespaces.
"""

import json
import sys
from pathlib import Path
from typing import Any

from testkit import commands
from testkit.checks import Poller, passed
from testkit.commands import Done, Process, Program, isolate, sh

BINARY = sys.argv[2]
HOSTS = {
    "127.0.0.2": "Web",
    "127.0.0.3": "db.a.test",
    "127.0.0.3:7792": "db.a.test",
    "[::1]": "n1",
}
SECRET = "--secret-file /etc/polyfs/secret"
CLUSTER = f"--waypoint 127.0.0.2 {SECRET}"
until = Poller(90, 0.3, reports=True)


def run(words: str, code: int | None = 0, **variables: str) -> Done:
    return Program(BINARY, 90)(words, code, env={"POLYFS_NO_SECRET": "1"} | variables)


def query(words: str, code: int | None = None) -> Any:
    return json.loads(run(f"{words} --json", code).stdout)


def start(words: str, host: str = "other") -> Process:
    script = f'echo {host} >/proc/sys/kernel/hostname; exec "$0" "$@"'
    return commands.start("unshare", "--uts", "sh", "-ec", script, BINARY, *words.split(), log=None)


def start_node(address: str) -> Process:
    flags = f"--data d{address} --listen {address} --capacity 1G --headroom 0"
    return start(f"node {flags} {CLUSTER}", HOSTS[address])


def column(key: str) -> list[str]:
    return [it[key] for it in query("status")["nodes"]]


def check_settings() -> None:
    for words in "volume list", "events --waypoint 127.0.0.2:7790":
        run(words)
    # The same secret would open this waypoint.
    start(f"waypoint --listen 127.0.0.9 {SECRET}")
    Path("other.toml").write_text("waypoint = '127.0.0.9'")
    for done in (
        run("status --waypoint 127.0.0.9", 1),
        run("status --config other.toml", 1),
        run("status", 1, POLYFS_WAYPOINT="127.0.0.9"),
    ):
        assert "only with the waypoints named there" in done.stderr, done
    trial = start("waypoint --listen 127.0.0.1")
    assert "127.0.0.1:7790" in run("status", 1).stderr
    trial.terminate()
    trial.wait()
    passed("the installed settings yield to all others")


def check_names() -> None:
    for node, words in {
        "n1": "WEB web.lan alias 127.0.0.2",
        "n3": "db:7792",
        "n4": "::1 [0::1]:7791",
    }.items():
        for word in words.split():
            assert run(f"node undrain {word}").stdout.split()[0] == node, word
    assert "n1 has no" in run("node release web").stdout
    refusal = query("node remove --force db", 2)
    assert refusal["code"] == "ambiguous_node"
    assert "n2 (db.a.test" in refusal["why"] and "n3 (" in refusal["why"]
    assert query("node ok-to-stop --wait nowhere", 2)["code"] == "unknown_node"
    assert "n2, n3, n1, n4 must not" in run("node ok-to-stop db web,n4 2", 1).stderr
    assert "is running" in run("node mark-dead web", 1).stderr
    until(
        "a host named like an ID is pointed out",
        lambda: "runs n4" in run("node undrain n1").stderr,
    )


def main() -> None:
    isolate()
    sh(f"""mount -t tmpfs none /etc; mkdir /etc/polyfs; echo 127.0.0.2 alias >/etc/hosts
        '{BINARY}' secret new >/etc/polyfs/secret""")
    settings = Path("/etc/polyfs/node.env")
    settings.write_text("POLYFS_WAYPOINT=http://wrong")
    assert str(settings) in run("status", 2).stderr
    settings.write_text(
        'POLYFS_WAYPOINT="127.0.0.2"\nPOLYFS_SECRET_FILE=/etc/polyfs/secret\n'
    )
    assert "systemctl" in run("status", 1).stderr
    start(f"waypoint --listen 127.0.0.2 {SECRET}")
    *_, last = map(start_node, HOSTS)
    until("status needs no flags", lambda: column("host") == [*HOSTS.values()])
    until("the cluster is ok", lambda: query("status")["health"] == "ok")
    check_settings()
    check_names()
    last.terminate()
    last.wait()
    until("a stopped node is noticed", lambda: column("state")[3:] == ["silent"])
    settings.rename("/etc/aside")
    advice = run(f"doctor {CLUSTER}", None).stdout
    assert "DIR" not in advice and "polyfs-node" not in advice, advice
    problems = query(f"status {CLUSTER}")["problems"]
    (down,) = (it for it in problems if it["code"] == "node_unreachable")
    remove = f"`polyfs node remove n4 --waypoint 127.0.0.2:7790 {SECRET}`"
    assert down["runnable"] and remove in down["fix"], down
    Path("/etc/aside").rename(settings)
    run("node mark-dead ::1")
    until("it is marked dead", lambda: column("state")[3:] == ["dead"])
    script = f'cd /; polyfs() {{ "$0" "$@"; }}; {down["command"]}'
    commands.start("bash", "-ec", script, BINARY, log=None)
    until("the advice starts it", lambda: column("state")[3:] == ["alive"])


main()

"""Tries what another local user and another host get from the PolyFS processes of a test's host."""

import re
import shlex

from testkit.checks import passed
from testkit.machines import attempt, sh

# Tests give this name to a volume and a file, and put it in that file.
PRIVATE = "payroll"
NOBODY = "--setuid 65534 --setgid 65534"
COMMANDS = "volume list", "volume export default", "settings set dead_after 1h"
PAGES = "", "metrics", "api/status", "api/load", "api/snapshots"
# The twins of the TCP ports, and the sockets of a mount, which check the caller's user.
ABSTRACT = re.compile(r"@polyfs(/|-reload-|-trace-|-mount-)")


def listeners(pid: int, kind: str, column: int) -> list[str]:
    lines = sh(f"nsenter -t {pid} -n ss -Hlnp {kind}").splitlines()
    return [it.split()[column] for it in lines if '(("polyfs' in it]


def check_port(stranger: str, address: str) -> None:
    curl = f"{stranger} curl -sm 30 --noproxy '*' -w ' %{{http_code}}' http://{address}"
    if attempt(f"{curl}/healthz").stdout.endswith(" 200"):
        for page in PAGES:
            text = sh(f"{curl}/{page}")
            assert PRIVATE not in text, (address, page)
            assert text.endswith(" 401") == page.startswith("api/"), (page, text)
        return
    for command in COMMANDS:
        for flag in "--waypoint", "--node":
            done = attempt(f"{stranger} ./polyfs {command} {flag} {address} | strings")
            assert done.returncode == 1 and "requires a secret" in done.stderr, done
            assert PRIVATE not in done.stdout + done.stderr, done


def check_closed(what: str, pid: int, address: str) -> None:
    """`pid` is a process of the host at `address`. The caller is on another host, and has ./polyfs."""
    ports = listeners(pid, "-t", 3)
    assert len(ports) >= 1, f"{what} does not listen"
    for listener in ports:
        host, port = listener.rsplit(":", 1)
        host = address if host in ("0.0.0.0", "*", "[::]") else host
        check_port(f"nsenter -t {pid} -n {NOBODY}", f"{host}:{port}")
        if host == address:
            check_port("", f"{host}:{port}")
    assert not listeners(pid, "-u", 3)
    for name in listeners(pid, "-x", 4):
        assert not name.startswith("@") or ABSTRACT.match(name), name
    search = f"""find /etc /run /var/lib -ipath '*polyfs*' \\( -type s -writable -o -name secret -readable \\)
        grep -rlsa {PRIVATE} /var/lib/polyfs*; echo searched"""
    found = attempt(f"nsenter -t {pid} -m {NOBODY} sh -c {shlex.quote(search)}").stdout
    assert found == "searched\n", found
    passed(f"{what} is closed at {', '.join(ports)}")

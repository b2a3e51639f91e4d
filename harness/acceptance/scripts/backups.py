"""Tests `polyfs backup`: backups.py BINARY TOOLS CASE [BACKUPS].

It runs as testkit/cluster.py describes.
"""

import itertools
import json
import os
import random
import re
import shutil
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mirror_targets import Bucket, sftp
from testkit.checks import passed
from testkit.cluster import (
    BINARY,
    SIZES,
    TOOLS,
    Cluster,
    main,
    polyfs,
    run,
    spawn,
    until,
)
from testkit.commands import kill, sh, stop
from testkit.trees import Tree

KEY = "--passphrase-file passphrase"
MIB = 1 << 20

EVERY_KIND = r"""
long=$(printf 'n%.0s' {1..200})
mkdir -p "deep/$long/$long" shared many empty
echo confidential-text >"deep/$long/$long/"$'\xff\n'
ln "deep/$long/$long/"$'\xff\n' shared/hard
ln -s "deep/$long/$long" link
ln -s /etc outside
touch many/file-name-{1..300}
head -c 3000000 /dev/urandom >program
echo moved >many/moved; mv many/moved deep
echo head >sparse
for block in 3 300 301 700; do
    echo $block | dd of=sparse bs=4096 seek=$block status=none
done
truncate -s 5M sparse
echo data | dd of=huge bs=1M seek=9000 status=none
head -c 100000 /dev/zero >zeros
head -c 1500000 /dev/urandom >shrunk; truncate -s 1100000 shrunk
mknod null c 1 3
mknod disk b 259 70000
mkfifo fifo
python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("socket")'
touch shared/without-acl
chown -h 3000000:71 . program link shared
chmod 6755 program
chmod 3770 shared
chmod 750 .
setfacl -m u:daemon:rwx,g:4242:r shared/hard
chmod 640 shared/hard
setfacl -m u:70:rx,d:u:70:rwx shared
setfattr -n user.binary -v 0x000a3dff program shared
setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 program
touch -d @-86400 fifo
touch -h -d @1000000000.123456789 link shared/hard shared .
"""

LISTING = r"""
export LC_ALL=C
find . -type d -printf '%p %m %U %G %T@\n' \
    -o -printf '%p %y %m %U %G %T@ %s %n %l\n' | sort
find . -type f -size -100M -print0 | sort -z | xargs -0 -r cksum
find . -print0 | sort -z |
    xargs -0 getfattr -h -d -m '^(user|trusted|system|security.capability)' -e hex
find . -type b -o -type c | sort | xargs -r stat -c '%t:%T'
if [ -e huge ]; then
    dd if=huge bs=1M skip=9000 count=1 status=none | cksum
    echo "holes: $(($(du -ck huge sparse | tail -1 | cut -f1) < 100))"
    echo "written zeros: $(($(du -k zeros | cut -f1) >= 100))"
fi
"""

POSTGRES_WORDS = """export LC_ALL=C; D=$PWD/mnt/{volume}/pg S=$PWD/sockets; cd /
B=$(ls -d /usr/lib/postgresql/*/bin | tail -1)
as() {{ setpriv --reuid=postgres --regid=postgres --init-groups -- "$@"; }}
sql() {{ as "$B/psql" -h "$S" -Atqc "$1"; }}
start() {{ as "$B/pg_ctl" -D "$D" -w -t 300 -l "$S/log" \
    -o "-k $S -c listen_addresses= " start >/dev/null || {{ cat "$S/log"; false; }}; }}
halt() {{ as "$B/pg_ctl" -D "$D" -m "$1" -w -t 300 stop >/dev/null; }}
"""

# Small buffers keep the tables' files changing.
POSTGRES_SET_UP = """mkdir -p "$D" "$S"; chown postgres "$D" "$S"
as "$B/initdb" -D "$D" -A trust --data-checksums --wal-segsize=1 >/dev/null
printf '%s\\n' 'shared_buffers = 4MB' 'max_wal_size = 8MB' 'min_wal_size = 2MB' \
    >>"$D/postgresql.conf"
start; as "$B/pgbench" -h "$S" -i -s 1 -q postgres 2>/dev/null
sql 'create table marks(number integer primary key)'"""

POSTGRES_CHECK = """rm "$D/postmaster.pid" "$S/log"; start
grep -q 'automatic recovery' "$S/log"
[ "$(sql 'select count(*), max(number) from marks')" = "{mark}|{mark}" ]
[ "$(sql 'select sum(abalance) from pgbench_accounts
    union select sum(tbalance) from pgbench_tellers
    union select sum(bbalance) from pgbench_branches
    union select coalesce(sum(delta), 0) from pgbench_history' | wc -l)" = 1 ]
as "$B/pg_amcheck" -h "$S" --install-missing --heapallindexed --parent-check postgres
halt immediate"""


def sealable_bytes(size: int) -> bytes:
    """Random bytes that all count as sealed: a block omits its trailing zeros."""
    return random.randbytes(size).replace(b"\0", b"\1")


def backup(words: str) -> Any:
    return json.loads(run(f"backup {words} {KEY} --json"))


def refused(words: str, says: str, code: int = 1) -> None:
    run(f"backup {words} {KEY}", code, says)


def listing(root: Path | str) -> list[bytes]:
    script = ["bash", "-euo", "pipefail", "-c", LISTING]
    return subprocess.check_output(script, cwd=root).splitlines()


def assert_equal(expected: list[bytes], root: Path | str) -> None:
    found = listing(root)
    assert found == expected, sorted(set(found) ^ set(expected))[:10]


def assert_restores(expected: list[bytes], words: str) -> None:
    backup(f"restore {words} --to-dir out")
    assert_equal(expected, "out")
    shutil.rmtree("out")


def overwrite(path: Path, offset: int, length: int) -> None:
    """Keeps the size and both times."""
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(random.randbytes(length))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def snapshots(volume: str) -> list[str]:
    return [it["name"] for it in json.loads(run(f"snapshot list {volume} --json"))]


def volumes() -> dict[str, Any]:
    return {it["name"]: it for it in json.loads(run("volume list --json"))}


def last_backups() -> Any:
    return json.loads(run("status --json"))["backups"]


def kill_when(words: str, condition: Callable[[], object]) -> None:
    process = spawn(f"backup {words} {KEY}")
    until(words, lambda: condition() or process.poll() is not None, pause=0.005)
    process.send_signal(signal.SIGKILL)
    assert process.wait() == -signal.SIGKILL, f"{words} ended too soon"


def check_increments(tree: Tree, target: Tree) -> dict[str, list[bytes]]:
    """Returns the listing of each backup."""
    sh(f"cd {tree.root}; {EVERY_KIND}")
    expected = {backup(f"create data {target.url}")["backup"]["id"]: listing(tree.root)}
    for name, content in target.files().items():
        for secret in [b"confidential", b"file-name", b"program", b"user.binary"]:
            assert secret not in name.encode() + content, name
    passed("the target shows no name or content")
    overwrite(tree.root / "program", MIB + 5, 10)
    sh(f"""cd {tree.root}; mv shrunk regrown; truncate -s 1400000 regrown
        fallocate -p -o 8192 -l 20000 regrown; echo more >>deep/moved""")
    second = backup(f"create data {target.url}")
    assert second["read_bytes"] < 500_000 and second["sent_bytes"] < 100_000, second
    expected[second["backup"]["id"]] = listing(tree.root)
    assert len(snapshots("data")) == 1
    passed("an overwrite that keeps size and mtime is backed up, and little else")
    (last,) = last_backups()
    assert (last["volume"], last["id"]) == ("data", second["backup"]["id"]), last
    assert 0 <= last["age_seconds"] < 600 and " ago" in run("status")
    with urllib.request.urlopen("http://127.0.1.2:7780/metrics") as response:
        assert b'polyfs_backup_age_seconds{volume="data"' in response.read()
    passed("status and metrics show the last backup")
    return expected


def assert_lacks_only(named: list[str]) -> None:
    """Compares `out` with the volume `data`, and removes it."""
    assert named
    for original in Path("mnt/data").rglob("*"):
        path = original.relative_to("mnt/data")
        copy, shown = "out" / path, "/" + bytes(path).decode(errors="replace")
        assert os.path.lexists(copy) != (shown in named), (path, named)
        if copy.is_file() and path.name != "huge":
            assert copy.read_bytes() == original.read_bytes(), path
    shutil.rmtree("out")


def check_single_files(url: str) -> None:
    root = {it["path"][1:]: it for it in backup(f"ls {url} /")}
    assert sorted(root) == sorted(os.listdir("mnt/data")), root
    assert (root["program"]["size"], root["program"]["uid"]) == (3000000, 3000000)
    lines = run(f"backup ls {url} --recursive {KEY}").splitlines()
    links = [it for it in lines if it.endswith(("/hard", r"/\xff\n"))]
    assert [it.split()[3] for it in links] == ["18", "18"], links
    assert backup(f"ls {url}") == backup(f"list {url}")
    refused(f"ls {url} share", "has no ./share")
    refused(f"dump {url} outside", "symbolic link to /etc")
    dump = f"{BINARY} backup dump {url} {KEY}"
    sh(f"""{dump} /sparse | cmp - mnt/data/sparse
        {dump} shared/ | tar -xO ./shared/hard | cmp - mnt/data/shared/hard""")
    passed("ls and dump show single files and directories")
    paths = "--path program --path /shared --path deep/moved"
    sh(f"""mkdir -m 777 user user/out; cp -r {url} user/copy; cp passphrase user
        chown -R nobody user/copy; touch user/polyfs; mount --bind {BINARY} user/polyfs
        cd user; setpriv --reuid=nobody --regid=nogroup --clear-groups \\
            ./polyfs backup restore copy --to-dir out {paths} {KEY}
        umount polyfs; cmp out/program ../mnt/data/program""")
    assert sorted(os.listdir("user/out")) == ["deep", "program", "shared"]
    assert Path("user/out/program").stat().st_mode & 0o7777 == 0o755
    passed("several paths are restored without root, and without set-ID bits")
    Path("new").write_text("another\n")
    backup("passphrase user/copy --new-passphrase-file new")
    refused("list user/copy", "wrong pass")
    run("backup verify user/copy --passphrase-file new")
    passed("only the new passphrase opens a repository")


def check_refusals(target: Tree) -> None:
    before = target.files()
    Path("wrong").write_text("guess\n")
    run(f"backup create data {target.url} --passphrase-file wrong", 1, "wrong pass")
    assert last_backups()[0]["state"] == "failing"
    words = f"backup schedule {target.url} --keep daily:1 --volume data --json"
    ended = json.loads(run(f"{words} --passphrase-file wrong", 2, "wrong pass"))
    assert (ended["done"], ended["code"]) == (False, "refused"), ended
    refused("create data mnt", "neither empty")
    refused("list nowhere", "holds no backups")
    refused(f"restore {target.url} --to-volume data", "already exists")
    refused(f"restore {target.url} --to-dir mnt", "not empty; name a new")
    refused(f"restore {target.url} --to-dir out --path ../x", "`..`", 2)
    assert target.files() == before and len(last_backups()) == 1
    pack = max((it for it in before if "packs" in it), key=lambda it: len(before[it]))
    changed = bytearray(before[pack])
    changed[len(changed) // 2] ^= 1
    target.put(pack, bytes(changed))
    assert f"{pack} is damaged" in run(f"backup verify {target.url} {KEY}", 1)
    refused(f"restore {target.url} --to-volume bad", f"{pack} is damaged")
    run("volume export bad out")
    found = json.loads(run(f"backup verify {target.url} {KEY} --json", 1))
    newest = next(it for it in found["losses"] if it["backup"] == found["affected"][-1])
    assert_lacks_only(newest["paths"])
    run("volume remove bad --now")
    target.delete(pack)
    words = f"backup restore {target.url} --to-dir out --json {KEY}"
    problems = json.loads(run(words, 1, f"{pack} is missing"))["problems"]
    assert_lacks_only([it["path"] for it in problems])
    target.put(pack, before[pack])
    passed("a wrong passphrase is refused, and damage costs only the named files")


def check_kills_and_schedule(cluster: Cluster) -> None:
    tree, target = cluster.create("large"), Tree("large")
    for number in range(10):
        tree.put(f"{number}/file", random.randbytes(6 * MIB))
    expected, journals = listing(tree.root), target.root / "unfinished"
    kill_when("create large large", lambda: os.listdir(journals))
    assert backup("list large") == []
    resumed = backup("create large large")
    assert max(resumed["read_bytes"], resumed["sent_bytes"]) < 55 * MIB, resumed
    kill_when("restore large --to-dir out", lambda: list(Path("out").glob("*/file")))
    assert_restores(expected, "large")
    passed("a killed backup and a killed restore continue")
    words = "backup schedule large --keep 2s:2 --grace 0 --volume large"
    schedule = spawn(f"{words} {KEY}")
    first = f"removed backup {resumed['backup']['id']}"
    until("an expired backup", lambda: first in Path("log").read_text())
    stop(schedule)
    state = next(it for it in last_backups() if it["volume"] == "large")
    assert (state["state"], state["every_seconds"]) == ("scheduled", 2), state
    refused("prune large --keep-last 1 --volume typo", "no backup of typo")
    assert backup("prune large --keep-last 1")["kept"] == 1
    before = snapshots("large")
    target.put("excluded/0123456789abcdef", b"damaged")
    os.utime(target.root / "excluded/0123456789abcdef", (0, 0))
    refused("create large large", "is damaged")
    assert snapshots("large") == before, "a failed backup leaves its snapshot"
    time.sleep(2)
    words = f"backup schedule large --keep 2s:2 --volume large --once --json {KEY}"
    failed = json.loads(run(words, 1, "is damaged").splitlines()[0])
    assert (failed["volume"], failed["code"]) == ("large", "damaged"), failed
    assert not os.listdir(target.root / "excluded"), "the schedule does not prune"
    assert backup("verify large")["done"]
    forget = [BINARY, "backup", "forget", "large", state["target"]]
    until("forget", lambda: subprocess.run(forget, check=False).returncode == 0, pause=1)
    assert not snapshots("large") and len(last_backups()) == 1
    passed("a schedule makes and expires backups")


def check_tree() -> None:
    first, target = Cluster(1, flags="--http 127.0.1.2"), Tree("repository")
    options = "--size 1G --files 5000 --metadata deferred --exclusive"
    expected = check_increments(first.create("data", options), target)
    (old, new), url = expected, target.url
    check_single_files(url)
    check_refusals(target)
    check_kills_and_schedule(first)
    backup(f"restore {url} --backup {old} --to-volume again")
    assert_equal(expected[old], first.mount("again").root)
    shown = volumes()
    for key in ["size", "files", "metadata", "exclusive", "state"]:
        assert shown["again"][key] == shown["data"][key], shown
    passed("a restored volume has the tree and the options of the original")

    second, before = Cluster(2), target.files()
    refused(f"create default {url}", "belongs to another cluster")
    assert target.files() == before and not snapshots("default")
    first.destroy()
    assert_restores(expected[old], f"{url} --backup {old}")
    backup(f"restore {url} --to-dir part --path /shared")
    assert os.listdir("part") == ["shared"]
    assert Path("part/shared/hard").read_text() == "confidential-text\n"
    backup(f"restore {url} --to-volume data")
    tree = second.mount("data")
    assert_equal(expected[new], tree.root)
    passed("after the cluster's destruction, each backup restores equal")
    overwrite(tree.root / "regrown", 0, 10)
    assert backup(f"create data {url} --take-over")["read_bytes"] > 4_000_000
    assert_restores(listing(tree.root), url)
    assert len(snapshots("data")) == 1 and len(backup(f"list {url}")) == 3
    passed("another cluster takes the target over, and reads everything")
    backup(f"prune {url} --keep-last 1")
    left = [it["id"] for it in backup(f"list {url}")]
    assert len(left) == 2 and left[0] == new, left
    passed("the last backup of the lost cluster's volume does not expire")


def check_faults() -> None:
    cluster, url = Cluster(1, 4), Tree("repository").url
    tree = cluster.create("data", "--erasure-after 1s")
    for name in "abc":
        tree.put(name, sealable_bytes(6 * MIB))

    def back_up(volume: str, root: Path, read_max: int) -> None:
        done = backup(f"create {volume} {url}")
        assert done["read_bytes"] <= read_max, done
        assert_restores(listing(root), f"{url} --volume {volume}")

    def await_sealing() -> None:
        cluster.wait(
            lambda it: it.get("erasure", {}).get("sealed_bytes", 0) >= 18 * MIB
        )

    await_sealing()
    back_up("data", tree.root, 18 * MIB)
    overwrite(tree.root / "a", 5, 10)
    overwrite(tree.root / "b", 2 * MIB, MIB)
    regions = json.loads(run("status --json"))["regions"]["data"]
    run("volume set data --erasure-after off")
    tree.put("filler", bytes(20 * MIB))
    run("settings set region_size 8MiB --yes")
    cluster.wait(lambda it: it["regions"]["data"] > regions)
    tree.delete("filler")
    cluster.nodes[0].kill()
    back_up("data", tree.root, MIB + 4096)
    cluster.nodes[0] = cluster.start_node(0)
    passed("changes are found in sealed chunks, after splits and without a node")

    run("snapshot create data before")
    run("volume clone data@before clone")
    clone = cluster.mount("clone")
    back_up("clone", clone.root, 18 * MIB)
    overwrite(clone.root / "c", 5, 10)
    overwrite(tree.root / "c", MIB, 10)
    back_up("clone", clone.root, MIB)
    back_up("data", tree.root, 4096)
    cluster.unmount("data")
    cluster.unmount("clone")
    run("snapshot restore data before")
    tree = cluster.mount("data")
    back_up("data", tree.root, 18 * MIB)
    assert sorted(it["volume"] for it in last_backups()) == ["clone", "data"]
    assert len(snapshots("data")) == 2
    run("volume remove clone --now")
    clone = cluster.create("clone")
    clone.put("c", random.randbytes(MIB))
    back_up("clone", clone.root, MIB)
    passed("clones, a restored volume and a recreated one are backed up correctly")


def check_recovery() -> None:
    """With one replica per region, a node takes some files' content with it."""
    cluster, url = Cluster(1, 3), Tree("repository").url
    run("settings set replicas 1 --yes")
    run("settings set region_size 2MiB --yes")
    tree = cluster.mount("default")
    for number in range(12):
        tree.put(f"f{number}", random.randbytes(300_000))
    expected = listing(tree.root)
    backup(f"create default {url}")
    cluster.unmount("default")
    cluster.wait(lambda it: it["regions"]["data"] > 4)
    words = "recover --discard-lost-regions --data"

    def find_loss() -> tuple[tuple[int, int], list[str]] | None:
        for pair in itertools.combinations(range(3), 2):
            done = polyfs(f"{words} c1/n{pair[0]} c1/n{pair[1]} --dry-run", None)
            report = (done.stdout + done.stderr).partition("lose part of their")[2]
            if lost := re.findall(
                r"^  /(f\d+)$", report.split("\n\n")[0], re.MULTILINE
            ):
                return pair, lost
        return None

    for _ in range(20):
        cluster.wait(lambda it: it["health"] == "ok" and not it["moves"])
        time.sleep(3)
        kill(*cluster.nodes)
        if loss := find_loss():
            break
        cluster.nodes = [cluster.start_node(number) for number in range(3)]
    assert loss, "no node holds only content"
    survivors, lost = loss
    run(f"{words} c1/n{survivors[0]} c1/n{survivors[1]} --yes")
    cluster.nodes = [cluster.start_node(number) for number in survivors]
    cluster.wait(lambda it: it["volumes"])
    refused(f"create default {url}", "its data is lost or damaged")
    assert_restores(expected, url)
    passed("after a recovery, lost data fails the backup, and the old one restores")
    problems = json.loads(run("volume export default rest --json", 1))["problems"]
    assert sorted(it["path"][1:] for it in problems) == sorted(lost), problems
    assert set(os.listdir("rest")) == {f"f{it}" for it in range(12)} - set(lost)
    passed("an export names the lost files, and copies the others")
    tree = cluster.mount("default")
    for name in lost:
        tree.put(name, b"rewritten")
    backup(f"create default {url}")
    assert_restores(listing(tree.root), url)
    passed("the recovered cluster keeps the target")


def check_postgres(count: int) -> None:
    def postgres(volume: str, script: str) -> str:
        return POSTGRES_WORDS.format(volume=volume) + script

    targets = {"s3": Bucket(Path(TOOLS)).url, "sftp": sftp(Path(TOOLS)).url}
    cluster = Cluster(1)
    cluster.create("db", "--exclusive")
    sh(postgres("db", POSTGRES_SET_UP))
    load = 'as "$B/pgbench" -h "$S" -c 2 -R 50 -T 3600 postgres &>/dev/null'
    pgbench = subprocess.Popen(["bash", "-c", postgres("db", load)])
    marks, sent = {}, []
    for mark in range(1, count + 1):
        sh(postgres("db", f"sql 'insert into marks values({mark})'"))
        for kind, url in targets.items():
            done = backup(f"create db {url}")
            marks[kind, done["backup"]["id"]] = mark
            sent.append(done["sent_bytes"])
    assert pgbench.poll() is None
    sh(postgres("db", "halt immediate"))
    pgbench.wait()
    cluster.destroy()
    passed(f"{count} backups under pgbench on each target")
    print(f"figure sent {sent[0] >> 10} KiB at first, {sent[-1] >> 10} KiB at last")
    cluster = Cluster(2)
    for (kind, backup_id), mark in marks.items():
        backup(f"restore {targets[kind]} --backup {backup_id} --to-volume db")
        cluster.mount("db")
        sh(postgres("db", POSTGRES_CHECK.format(mark=mark)))
        cluster.unmount("db")
        run("volume remove db --now")
        passed(f"backup {mark} on {kind} recovers and passes pg_amcheck")
    for url in targets.values():
        backup(f"prune {url} --keep-last 1 --grace 0")
        assert backup(f"prune {url} --grace 0")["retired_bytes"] == 0
        assert len(backup(f"verify {url}")["intact"]) == 1
    passed("prune leaves the newest backup intact")
    Path("new").write_text("another\n")
    for url in targets.values():
        backup(f"passphrase {url} --new-passphrase-file new")
        refused(f"list {url}", "wrong pass")
        run(f"backup list {url} --passphrase-file new")
    passed("the passphrase changes on each target")


if __name__ == "__main__":
    main(check_tree, check_faults, check_recovery, postgres=lambda: check_postgres(int(SIZES[0])))

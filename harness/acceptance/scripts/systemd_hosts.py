"""Test hosts with systemd as their first process, and a root disk that a power-off cuts.

As in docker_hosts, the calling script is the first process of new PID, mount and network
namespaces. The hosts share this machine's kernel, so they get no way to configure it.
"""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

from docker_hosts import Host
from testkit.commands import Done, capture, run
from testkit.disks import Disk
from testkit.machines import CGROUP, WORK, attempt, create_switch, sh, until

# The hosts see it as /share. It survives a power-off, as does their /var/log.
SHARE = WORK / "share"
LIMIT_SECONDS = 900
ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
}
CONFINE = (
    "setpriv --bounding-set -sys_time,-wake_alarm,-sys_module,-sys_boot,-sys_rawio,"
    "-syslog,-audit_control,-audit_read,-mac_admin"
)
MASKED_UNITS = """systemd-{binfmt,sysctl,modules-load,pstore,random-seed,logind}.service \
    proc-sys-fs-binfmt_misc.{automount,mount} sys-kernel-{config,debug,tracing}.mount \
    sys-fs-fuse-connections.mount dev-hugepages.mount e2scrub_reap.service \
    {getty,timers}.target"""
BOOT = f"""
cd disk
mount --bind ../../share share
mount --bind ../log var/log
mount -t proc proc proc
mount -t sysfs -o ro sys sys
mount -t cgroup2 cgroup sys/fs/cgroup
mount -t tmpfs -o mode=755 run run
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
cat /proc/sys/kernel/random/uuid >run/boot_id
mount --bind run/boot_id proc/sys/kernel/random/boot_id
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/{{null,zero,full,random,urandom,tty,fuse,fd,stdin,stdout,stderr}} dev
mkdir dev/{{pts,shm}}
mount -t devpts -o newinstance,ptmxmode=666 pts dev/pts
ln -s pts/ptmx dev/ptmx
pivot_root . mnt
hash -r
umount --lazy /mnt
mount --make-rshared /
for path in /proc/sys/{{kernel/core_pattern,fs/file-max}} /sys/kernel; do test ! -w $path; done
echo started
read -r connected
container=polyfs-test exec {CONFINE} /usr/lib/systemd/systemd </dev/null >&2
"""
# Ordered like ifupdown's unit, which also takes the link down at shutdown.
NETWORK_UNIT = """[Unit]
DefaultDependencies=no
Wants=network.target
After=local-fs.target network-pre.target
Before=network.target network-online.target shutdown.target
Conflicts=shutdown.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link set eth0 up
ExecStart=ip address add {address}/24 dev eth0
ExecStart=ip route add default via 10.77.0.254
ExecStop=ip link set eth0 down
"""


class RootDisk(Disk):
    def mount(self) -> None:
        """Without barriers, a host's syncs do not wait for this machine's disk."""
        run("mount", "-o", "loop,noinit_itable,nobarrier", self.image, self.point)


class SystemdHost(Host):
    def __init__(self, number: int, tree: Path, cgroup: Path) -> None:
        super().__init__(number, "")
        self.cgroup = cgroup / self.name
        # The disk alone: the host's mounts hide nothing here.
        self.root = self.home / "disk"
        self.state = self.root / "var/lib/polyfs-docker"
        sh(f"mkdir -p {self.name}/{{disk,log/journal}}")
        self.root_disk = RootDisk(self.root)
        run("cp", "-aT", tree, self.root)
        sh(f"""cd {self.name}/disk; mkdir share; cp --remove-destination ../etc/resolv.conf etc
            cd etc/systemd/system; ln -s ../networking.service multi-user.target.wants
            for unit in {MASKED_UNITS}; do ln -sf /dev/null $unit; done""")
        self.write("etc/hostname", f"{self.name}\n")
        self.write("etc/hosts", f"127.0.0.1 localhost {self.name}\n")
        self.write("etc/machine-id", f"{number:032}\n")
        self.write(
            "etc/systemd/system/networking.service",
            NETWORK_UNIT.format(address=self.address),
        )
        self.write(
            "etc/systemd/system/docker.service.d/offline.conf",
            "[Service]\nEnvironment=DOCKER_SERVICE_PREFER_OFFLINE_IMAGE=1\n",
        )

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)

    def sync(self) -> None:
        run("sync", "-f", self.root)

    def power_on(self) -> None:
        self.cgroup.mkdir(parents=True)
        unshare = "unshare --net --uts --ipc --pid --cgroup --mount --kill-child"
        command = [*in_cgroup(self.cgroup), *unshare.split(), "bash", "-euc", BOOT]
        machine = self.boot(*command, log="log/boot.log", env=ENVIRONMENT, start_new_session=True)
        # systemd can enable controllers only if its root cgroup has no other process.
        (self.cgroup / "init.scope").mkdir()
        (self.cgroup / "init.scope/cgroup.procs").write_text(str(machine.pid))
        self.connect()

    def power_off(self) -> None:
        """No process sees its link or disk fail, and peers see no reset."""
        if not self.machine:
            return
        (self.cgroup / "cgroup.freeze").write_text("1")
        attempt(f"ip link del {self.name}")
        self.root_disk.fail()
        if self.pid and self.machine.poll() is None:
            os.kill(self.pid, signal.SIGKILL)
        (self.cgroup / "cgroup.freeze").write_text("0")
        self.machine.wait(LIMIT_SECONDS)
        self.machine, self.pid = None, 0
        self.root_disk.recover()
        run("find", self.cgroup, "-type", "d", "-delete")

    def shut_down(self) -> None:
        assert self.machine
        os.kill(self.pid, signal.SIGRTMIN + 4)  # Starts poweroff.target.
        self.machine.wait(LIMIT_SECONDS)
        self.sync()  # In a container, systemd leaves this step out.
        self.power_off()

    def await_engine(self) -> None:
        what = f"{self.name} has booted"
        until(what, lambda: self.poll("docker version"), limit=LIMIT_SECONDS)

    def attempt(self, script: str) -> Done:
        """Runs a script on the host, as root."""
        assert self.pid, f"{self.name} is off"
        enter = f"nsenter -t {self.pid} -n -u -i -p -C -m {CONFINE}"
        shell = f"timeout -k 10 {2 * LIMIT_SECONDS} bash -euo pipefail -c"
        words = [*enter.split(), *shell.split(), script]
        return capture(*in_cgroup(self.cgroup / "init.scope"), *words, env=ENVIRONMENT, text="")

    def save_logs(self, tree: Path) -> None:
        """Leaves the journal as text, and the logs of the plugin, in the host's `log`."""
        attempt(
            f"""cd {self.name}/log; cp ../disk/var/lib/polyfs-docker/*.log* . || true
            unshare --mount sh -ec 'mount --bind journal "$TREE/mnt"; mount -t proc proc "$TREE/proc"
                chroot "$TREE" journalctl -D /mnt -o short-precise' >journal.log""",
            TREE=str(tree),
        )


def in_cgroup(cgroup: Path) -> list[str]:
    return ["sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', str(cgroup)]


@contextlib.contextmanager
def network(count: int, tree: Path) -> Iterator[list[SystemdHost]]:
    """Yields hosts on one switch, all powered off, whose disks are copies of `tree`."""
    assert not sh("ip route; ip -6 route"), "the network namespace must be new"
    create_switch()
    cgroup = Path(sh("findmnt -fn -t cgroup2 -o TARGET")) / CGROUP
    hosts = [SystemdHost(number + 1, tree, cgroup) for number in range(count)]
    try:
        yield hosts
    finally:
        for host in hosts:
            host.save_logs(tree)
        for host in hosts:
            host.power_off()
        attempt(f"find {cgroup} -type d -delete")

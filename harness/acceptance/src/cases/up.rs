//! Acceptance tests for `polyfs up`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::cluster::free_address;
use super::mount::{Mount, START_LIMIT};
use super::{Context, Measurement, Requires, TestCase, is_mounted};
use polyfs_processes as process;
use polyfs_processes::Echo;
use polyfs_processes::metadata::Metadata;

/// From the command to a mount that takes a write, on an empty directory: what we aim at.
const START_TARGET: Duration = Duration::from_secs(2);
/// A start is a failure only well beyond the aim: the machine may be busy.
const START_MAX: Duration = Duration::from_secs(3 * START_TARGET.as_secs());
/// From SIGTERM to the end.
const STOP_MAX: Duration = Duration::from_secs(10);
/// The packages that every test with a mount needs.
pub(super) const PACKAGES: &[&str] = &["fuse3"];

/// Empty directory to writable mount.
pub(super) const START: TestCase = TestCase {
    id: "up-start",
    title: "polyfs up on an empty directory is mounted and writable at once",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(120),
    run: start,
};

/// SIGTERM, and again.
pub(super) const STOP: TestCase = TestCase {
    id: "up-stop",
    title: "SIGTERM unmounts cleanly, and a new start has everything",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(180),
    run: stop,
};

/// What comes after it.
pub(super) const REPLACED: TestCase = TestCase {
    id: "up-replaced",
    title: "the exit of a detached mount does not unmount its successor",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(120),
    run: replaced,
};

pub(super) const GROW: TestCase = TestCase {
    id: "up-grow",
    title: "machines that join polyfs up --nodes 3 get a replica of every region",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: grow,
};

/// Ctrl-C, a closed terminal, service managers.
pub(super) const SIGNALS: TestCase = TestCase {
    id: "up-signals",
    title: "signals end every command, at any time; a configuration file supplies flags",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: signals,
};

/// The basic calls.
pub(super) const POSIX: TestCase = TestCase {
    id: "up-posix",
    title: "a tour of the basic calls behaves as on a local disk",
    requires: Requires::Mount,
    packages: &["attr", "fuse3"],
    limit: Duration::from_secs(240),
    run: posix,
};

/// allow_other and permissions.
pub(super) const OTHER_USER: TestCase = TestCase {
    id: "up-user",
    title: "another user reads and writes a mount that root made, within its permissions",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(120),
    run: other_user,
};

/// As under qemu-user.
pub(super) const NO_FUSE_CLONE: TestCase = TestCase {
    id: "up-no-fuse-clone",
    title: "without the ioctl FUSE_DEV_IOC_CLONE, polyfs up works and polyfs mount fails with the cause",
    requires: Requires::Mount,
    packages: &["fuse3", "python3"],
    limit: Duration::from_secs(180),
    run: no_fuse_clone,
};

/// A filesystem of one process in the test's work directory.
pub(super) fn up(context: &Context) -> Result<Mount> {
    let point = context.scratch.join("mnt");
    let data = context.directory("data")?;
    let is_new = data.read_dir()?.next().is_none();
    if is_new && Metadata::from_environment() == Metadata::Deferred {
        let address = free_address()?;
        let mut command = process::command(&context.binary);
        command
            .args(["up", "--listen", &address, "--data"])
            .args([&data, &point]);
        let first = Mount::start("polyfs up", &mut command, &point, &context.scratch)?;
        let mut set = process::command(&context.binary);
        set.args([
            "volume",
            "set",
            "default",
            "--metadata",
            "deferred",
            "--waypoint",
            &address,
        ]);
        process::check("polyfs volume set", &mut set, START_LIMIT)?;
        first.stop()?;
    }
    Mount::up(&context.binary, &point, &data, &context.scratch)
}

fn start(context: &Context) -> Result<Measurement> {
    let started = Instant::now();
    let mount = up(context)?;
    std::fs::write(mount.point.join("first"), b"written")?;
    let took = started.elapsed();
    ensure!(std::fs::read(mount.point.join("first"))? == b"written");
    let mounted = mount.took.as_secs_f64();
    // Nothing has to be named on the machine of a `polyfs up`.
    let mut status = process::command(&context.binary);
    status.arg("status").env_remove("POLYFS_WAYPOINT");
    process::check("polyfs status", &mut status, STOP_MAX)?;
    mount.stop()?;
    let more = format!(
        "mounted after {mounted:.2} s, aim {} s",
        START_TARGET.as_secs()
    );
    Measurement::within(took, START_MAX, &more)
}

fn stop(context: &Context) -> Result<Measurement> {
    let mount = up(context)?;
    ensure!(mount.id().is_some_and(|id| id > 1));
    let file = mount.point.join("directory").join("file");
    std::fs::create_dir(mount.point.join("directory"))?;
    let content: Vec<u8> = (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect();
    // Not synced: a clean stop must write back what is still in memory.
    std::fs::write(&file, &content)?;
    let point = mount.point.clone();
    let took = mount.stop()?;
    ensure!(!is_mounted(&point));
    let mount = up(context).context("the second start")?;
    ensure!(
        std::fs::read(&file)? == content,
        "the file is not what was written before the stop"
    );
    mount.stop()?;
    Measurement::within(took, STOP_MAX, "12 MB unsynced before")
}

/// A process works in the mount while it is detached, so its process goes on; then something else is mounted there.
fn replaced(context: &Context) -> Result<Measurement> {
    let script = r#"binary=$1 point=$2 served=$3; shift 3
        (cd "$point" && exec sleep 100) & user=$!
        until [ "$(readlink /proc/$user/cwd)" = "$point" ]; do :; done
        "$binary" umount --lazy "$point"
        "$@" "$point"; echo kept >"$point/kept"
        kill $user; wait $user || true
        while state=$(cut -d' ' -f3 /proc/$served/stat 2>/dev/null) && [ "$state" != Z ]; do sleep 0.1; done
        [ "$(cat "$point/kept")" = kept ]"#;
    let mount = up(context)?;
    let (point, served) = (mount.point.clone(), mount.id().context("it runs")?);
    let binary = context.binary.display().to_string();
    let words = [&*binary, &point.display().to_string(), &served.to_string()].map(str::to_owned);
    let with_tmpfs = ["mount", "-t", "tmpfs", "other"].map(str::to_owned);
    let arguments = [&words[..], &with_tmpfs].concat();
    context.bash("something else there", script, &arguments, STOP_MAX)?;
    let unmount = "umount \"$1\"";
    context.bash("umount", unmount, &[&point], STOP_MAX)?;
    drop(mount);
    // The next mount of ours is told from the last, too.
    let mount = up(context)?;
    let other = context.directory("other")?;
    let served = mount.id().context("it runs")?.to_string();
    let log = context.scratch.join("other.log").display().to_string();
    let next = format!(
        r#"start() {{ "{binary}" up "$1" --data "{}" >"{log}" 2>&1 & server=$!; until grep -q ^mounted "{log}"; do sleep 0.1; done; }}; "#,
        other.display()
    );
    let arguments = [binary, point.display().to_string(), served, "start".into()];
    let script = format!("{next}{script}; kill $server; wait $server || true");
    context.bash("another polyfs there", &script, &arguments, START_LIMIT)?;
    drop(mount);
    ensure!(!is_mounted(&point));
    // One that the kernel has cut off, and is still there, goes.
    let mount = up(context)?;
    let served = mount.id().context("it runs")?.to_string();
    let cut = r#"device=$(mountpoint -d "$1"); mkdir control; mount -t fusectl none control
        echo 1 >"control/$((${device%:*} << 20 | ${device#*:}))/abort"; umount control
        while state=$(cut -d' ' -f3 /proc/$2/stat 2>/dev/null) && [ "$state" != Z ]; do sleep 0.1; done
        ! mountpoint -q "$1" && [ -z "$(grep -F " $1 " /proc/self/mountinfo)" ]"#;
    let arguments = [point.display().to_string(), served];
    context.bash("one that was cut off", cut, &arguments, STOP_MAX)?;
    drop(mount);
    Ok(Measurement::count(
        2,
        "mounts stayed",
        "and one that was cut off went",
    ))
}

fn posix(context: &Context) -> Result<Measurement> {
    let mount = up(context)?;
    let script = include_str!("../../scripts/posix-tour.sh");
    let limit = Duration::from_secs(150);
    let output = context.bash("the tour", script, &[&mount.point], limit)?;
    let steps = output
        .lines()
        .filter(|line| line.starts_with("ok "))
        .count();
    ensure!(
        output.lines().last() == Some("tour done"),
        "it ended early:\n{output}"
    );
    mount.stop()?;
    Ok(Measurement::count(steps, "steps", ""))
}

fn signals(context: &Context) -> Result<Measurement> {
    let script = include_str!("../../scripts/signals.sh");
    let home = context.directory("home")?.display().to_string();
    let mut words = vec![context.binary.display().to_string(), home];
    for _ in 0..3 {
        words.push(free_address()?);
    }
    let output = context.bash("the signals", script, &words, Duration::from_secs(280))?;
    ensure!(
        output.lines().last() == Some("all done"),
        "it ended early:\n{output}"
    );
    let steps = output.lines().filter(|line| line.starts_with("ok "));
    Ok(Measurement::count(steps.count(), "steps", ""))
}

fn other_user(context: &Context) -> Result<Measurement> {
    let mount = up(context)?;
    let script = r#"cd "$1"; mkdir -m 1777 common; mkdir -m 700 private; echo root >private/secret
        echo for-all >common/readable; chmod 644 common/readable
        as() { setpriv --reuid=65534 --regid=65534 --clear-groups -- bash -euo pipefail -c "$1"; }
        as 'echo mine >common/own; [ "$(cat common/own)" = mine ]; mkdir common/d; mv common/own common/d/own'
        [ "$(stat -c %u:%g common/d/own)" = 65534:65534 ]
        [ "$(as 'cat common/readable')" = for-all ]
        # bash -e takes no notice of what is negated.
        refused() { if as "$1" 2>/dev/null; then echo "it may $1"; exit 1; fi; }
        refused 'cat private/secret'
        refused 'echo x >>common/readable'
        refused 'rm -f common/readable'
        refused 'chown 0 common/d/own'
        as 'rm -r common/d'"#;
    let limit = Duration::from_secs(60);
    context.bash("the other user", script, &[&mount.point], limit)?;
    mount.stop()?;
    Ok(Measurement::count(11, "steps", "as user 65534"))
}

fn grow(context: &Context) -> Result<Measurement> {
    let script = include_str!("../../scripts/up_grow.sh");
    context.bash("growth", script, &[&context.binary], GROW.limit)?;
    Ok(Measurement::count(
        2,
        "machines",
        "each with all of the data",
    ))
}

fn no_fuse_clone(context: &Context) -> Result<Measurement> {
    let polyfs = |arguments: &[&str]| {
        let mut command = context.python("without_fuse_clone.py");
        command.arg(&context.binary).args(arguments);
        command
    };
    let (address, point) = (free_address()?, context.scratch.join("mnt"));
    let mut command = polyfs(&["up", "--listen", &address, "--data"]);
    command.args([&context.directory("data")?, &point]);
    let mount = Mount::start("polyfs up", &mut command, &point, &context.scratch)?;
    let script = r#"echo written >"$1/file"; sync "$1/file"; [ "$(cat "$1/file")" = written ]"#;
    context.bash("a write and a read", script, &[&point], START_LIMIT)?;

    let second = context.directory("second")?;
    let mut command = polyfs(&["mount", "--waypoint", &address]);
    let refused = process::run(command.arg(&second), START_LIMIT, Echo::Hide)?;
    let code = refused.status.and_then(|status| status.code());
    ensure!(
        code == Some(1) && refused.text.contains("FUSE_DEV_IOC_CLONE"),
        "polyfs mount did not report the missing ioctl (exit code {code:?}):\n{}",
        refused.text
    );
    ensure!(!is_mounted(&second), "polyfs mount left a dead mount");
    mount.stop()?;
    Ok(Measurement::count(2, "commands", ""))
}

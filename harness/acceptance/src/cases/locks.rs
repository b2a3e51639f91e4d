//! Acceptance tests of locks, signals and extreme timestamps, on two mounts of one node.

use std::ffi::OsString;
use std::fs::File;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(180);
/// Docker kills a plugin after this long.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// On a healthy cluster.
pub(super) const LOCKS: TestCase = TestCase {
    id: "mount-locks",
    title: "locks, handled signals and extreme times behave as on a local disk; a lock waiter does not delay SIGTERM",
    requires: Requires::Mount,
    packages: &["fuse3", "python3"],
    limit: Duration::from_secs(400),
    run: locks,
};

/// While the cluster is unreachable.
pub(super) const OUTAGE: TestCase = TestCase {
    id: "mount-interrupts",
    title: "signals end calls that wait in an outage, and a repeated append is applied once",
    run: outage,
    ..LOCKS
};

fn locks(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let points = [(&one.point).into(), (&two.point).into()];
    let steps =
        run_script(context, "locks.py", &points)? + run_script(context, "timestamps.py", &points)?;

    let holder = File::create(two.point.join("held"))?;
    holder.lock()?;
    let file = File::open(one.point.join("held"))?;
    let waiter = std::thread::spawn(move || file.lock());
    std::thread::sleep(Duration::from_secs(1));
    ensure!(!waiter.is_finished(), "the waiter did not wait");
    let took = one.stop()?;
    let waited = waiter.join().expect("locking does not panic");
    let errno = waited.err().and_then(|error| error.raw_os_error());
    ensure!(
        errno == Some(nix::libc::EIO),
        "the waiter got errno {errno:?}"
    );
    drop(holder);
    two.stop()?;
    Measurement::within(
        took,
        STOP_LIMIT,
        &format!("to stop with a lock waiter, after {steps} steps"),
    )
}

fn outage(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let node = cluster.process_id(0)?.to_string();
    let arguments = [(&one.point).into(), (&two.point).into(), node.into()];
    let calls = run_script(context, "outage_signals.py", &arguments)?;
    cluster.fsck()?;
    one.stop()?;
    two.stop()?;
    Ok(Measurement::count(calls, "calls interrupted", ""))
}

/// Returns how many steps passed.
fn run_script(context: &Context, script: &str, arguments: &[OsString]) -> Result<usize> {
    let output = context.run_python(script, arguments, LIMIT)?;
    ensure!(
        output.lines().last() == Some("all done"),
        "the script ended early:\n{output}"
    );
    Ok(output
        .lines()
        .filter(|line| line.starts_with("ok "))
        .count())
}

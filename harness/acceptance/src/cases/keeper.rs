//! Acceptance tests of a mount whose worker crashes or is upgraded, and of the cost of idle mounts.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::{self as process, inspect};

use super::cluster::Cluster;
use super::databases::POSTGRES_FUNCTIONS;
use super::mount::Mount;
use super::{Context, Measurement, Requires, TestCase, kernel};

const SCRIPT_LIMIT: Duration = Duration::from_secs(300);

/// SIGKILL of the worker.
pub(super) const CRASH: TestCase = TestCase {
    id: "keeper-crash",
    title: "a mount survives worker crashes, reports lost writes and locks, and keeps SQLite's commits",
    requires: Requires::Mount,
    packages: &["fuse3", "python3"],
    limit: Duration::from_secs(400),
    run: |context| run_script(context, "crash", "10s"),
};

/// `polyfs reload`.
pub(super) const UPGRADE: TestCase = TestCase {
    id: "keeper-upgrade",
    title: "upgrades and refused upgrades under SQLite fail no call, and keep handles, locks and lock waits",
    run: |context| run_script(context, "upgrade", "30s"),
    ..CRASH
};

/// SIGKILL of the worker, on each kind of volume.
pub(super) const CLOSED_FILES: TestCase = TestCase {
    id: "keeper-closed-files",
    title: "a worker crash loses no closed file, rename or unlink, also on deferred and exclusive volumes",
    run: closed_files,
    ..CRASH
};

/// Both under pgbench.
pub(super) const POSTGRES: TestCase = TestCase {
    id: "keeper-postgres",
    title: "PostgreSQL runs through mount upgrades, and has every commit after a worker crash",
    packages: &["fuse3", "postgresql"],
    limit: Duration::from_secs(700),
    run: postgres,
    ..CRASH
};

/// Memory and CPU.
pub(super) const IDLE: TestCase = TestCase {
    id: "keeper-idle",
    title: "50 idle mounts use little memory and CPU",
    run: idle,
    ..CRASH
};

fn closed_files(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (node, mounts) = (
        cluster.process_id(0)?.to_string(),
        context.directory("mounts")?,
    );
    let (waypoint, node) = (Path::new(&cluster.waypoint), Path::new(&node));
    let passed = kernel::run_script(
        context,
        "closed_files.py",
        &[&context.binary, waypoint, node, &mounts],
    )?;
    cluster.fsck()?;
    Ok(passed)
}

fn run_script(context: &Context, steps: &str, timeout: &str) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let [binary, config, point] =
        ["polyfs", "mount.toml", "m1"].map(|name| context.scratch.join(name));
    std::os::unix::fs::symlink(&context.binary, &binary)?;
    std::fs::write(&config, format!("timeout = {timeout:?}\n"))?;
    let mut command = process::command(&binary);
    command
        .args(
            cluster
                .command(&["mount"])
                .get_args()
                .skip_while(|word| *word != "mount"),
        )
        .arg(&point)
        .arg("--config")
        .arg(&config);
    let one = Mount::start("polyfs mount", &mut command, &point, &context.scratch)?;
    let two = cluster.mount("m2")?;

    let mut python = context.python("keeper.py");
    python.arg(steps).args([&one.point, &two.point]);
    python
        .arg(keeper_id(&one)?.to_string())
        .args([binary, config])
        .arg(cluster.process_id(0)?.to_string());
    let output = process::check(steps, &mut python, SCRIPT_LIMIT)?;
    ensure!(
        output.contains("all done"),
        "the script ended early:\n{output}"
    );
    one.stop()?;
    two.stop()?;
    cluster.fsck()?;
    let passed = output.lines().filter(|line| line.starts_with("ok "));
    Ok(Measurement::count(passed.count(), "steps", ""))
}

fn keeper_id(mount: &Mount) -> Result<u32> {
    mount.id().context("the mount has ended")
}

/// $3 is the binary, $4 the mount point, $5 the keeper. Prints the number of commits.
const POSTGRES_SCRIPT: &str = r#"
    mkdir -p "$D" "$S"; chown postgres "$D" "$S"; chmod 700 "$D"
    as "$B/initdb" -D "$D" -A trust --data-checksums >/dev/null
    start; trap 'stop immediate' EXIT
    bench() { as "$B/pgbench" -h "$S" "$@" postgres; }
    sql() { as "$B/psql" -h "$S" -Atc "$1" postgres; }
    bench -i -s 1 -q 2>/dev/null
    bench -n -c 4 -T 20 >"$S/bench" & load=$!
    while kill -0 $load 2>/dev/null; do "$3" reload "$4" >/dev/null; sleep 1; done
    wait $load
    if grep -E 'ERROR|FATAL|PANIC' "$S/log"; then exit 1; fi

    bench -n -c 4 -T 15 >>"$S/bench" 2>&1 & load=$!
    sleep 5; kill -9 "$(pgrep -P "$5" -x polyfs-worker)"
    wait $load || true
    # The server panics on EIO and recovers by itself.
    for _ in $(seq 120); do sql checkpoint >/dev/null 2>&1 && break; sleep 1; done
    sql checkpoint >/dev/null || { tail -20 "$S/log"; exit 1; }
    commits=$(awk '/actually processed/ { runs++; sum += $NF } END { if (runs == 2) print sum }' "$S/bench")
    [ "$(sql 'select count(*) from pgbench_history')" -ge "$commits" ]
    [ "$(sql 'select sum(abalance) = (select sum(delta) from pgbench_history) from pgbench_accounts')" = t ]
    as "$B/pg_amcheck" -h "$S" --install-missing --heapallindexed postgres
    stop fast; trap - EXIT; as "$B/pg_checksums" --check -D "$D" >/dev/null
    echo "$commits""#;

fn postgres(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let mount = cluster.mount("m")?;
    let (data, sockets, keeper) = (
        mount.point.join("pg"),
        context.scratch.join("pg"),
        keeper_id(&mount)?.to_string(),
    );
    let arguments: [&Path; 5] = [
        &data,
        &sockets,
        &context.binary,
        &mount.point,
        keeper.as_ref(),
    ];
    let script = format!("{POSTGRES_FUNCTIONS}{POSTGRES_SCRIPT}");
    let output = context.bash("pgbench", &script, &arguments, SCRIPT_LIMIT * 2)?;
    mount.stop()?;
    Ok(Measurement::count(
        output.lines().last().unwrap_or_default().parse()?,
        "commits kept",
        "",
    ))
}

fn idle(context: &Context) -> Result<Measurement> {
    const MOUNTS: usize = 50;
    /// A mount keeps the lease of a closed file for 10 s.
    const SETTLING: Duration = Duration::from_secs(15);
    const WATCHED: Duration = Duration::from_secs(45);
    const MEGABYTES_TARGET: u64 = 500;
    /// Of one core. The test fails only well beyond it, because it depends on the machine.
    const PERCENT_TARGET: f64 = 2.0;

    let cluster = Cluster::secured(&context.binary, &context.scratch, 3)?;
    let (mut mounts, mut processes) = (Vec::new(), Vec::new());
    for number in 0..MOUNTS {
        let mount = cluster.mount(&format!("m{number}"))?;
        std::fs::write(mount.point.join(number.to_string()), "used once")?;
        processes.extend([keeper_id(&mount)?, mount.worker_id()?]);
        // The kernel shortens the exit watcher's name.
        processes.extend(inspect::child_named(keeper_id(&mount)?, "fuse-abort-on-e")?);
        mounts.push(mount);
    }
    let cpu = || -> Result<Duration> {
        processes
            .iter()
            .map(|&id| Ok(inspect::usage(id)?.cpu))
            .sum()
    };
    std::thread::sleep(SETTLING);
    let before = cpu()?;
    std::thread::sleep(WATCHED);
    let percent = cpu()?.saturating_sub(before).div_duration_f64(WATCHED) * 100.0;
    let bytes: Result<u64> = processes
        .iter()
        .map(|&id| inspect::proportional_bytes(id))
        .sum();
    let megabytes = bytes? / 1_000_000;
    let details = format!(
        "of a core (target {PERCENT_TARGET}); {megabytes} MB PSS (target {MEGABYTES_TARGET})"
    );
    ensure!(
        megabytes <= MEGABYTES_TARGET && percent <= 3.0 * PERCENT_TARGET,
        "{percent:.1}% {details}"
    );
    for mount in mounts {
        mount.stop()?;
    }
    Ok(Measurement::new(percent, "%", &details))
}

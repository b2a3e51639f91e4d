//! Snapshots of a busy PostgreSQL server. Its WAL goes through a second mount, so each snapshot must cut both at once.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::inspect::has_ended;
use polyfs_processes::{self as process, Daemon};

use super::LIMIT;
use super::space::await_empty;
use crate::cases::cluster::Cluster;
use crate::cases::databases::POSTGRES_FUNCTIONS;
use crate::cases::space::{MIB, NODES, used};
use crate::cases::{Context, Measurement, Requires, TestCase};

pub(in crate::cases) const POSTGRES: TestCase = TestCase {
    id: "snapshot-postgres",
    title: "twenty snapshots under pgbench, splits and node kills: each clone recovers and passes pg_amcheck; their space returns",
    requires: Requires::Mount,
    packages: &["fuse3", "postgresql"],
    limit: Duration::from_secs(3600),
    run,
};

const SNAPSHOTS: usize = 20;
const PAUSE: Duration = Duration::from_secs(2);

/// $3 is the directory of the WAL. Small buffers keep the tables' files changing.
const SET_UP: &str = r#"
mkdir -p "$D" "$S" "$3"; chown postgres "$D" "$S" "$3"
as "$B/initdb" -D "$D" --waldir "$3" -A trust --data-checksums >/dev/null
printf '%s\n' 'shared_buffers = 4MB' 'checkpoint_timeout = 30s' >>"$D/postgresql.conf"
start; as "$B/pgbench" -h "$S" -i -s 2 -q postgres
as "$B/psql" -h "$S" -qc 'create table marks(number integer primary key)'"#;
const LOAD: &str = r#"as "$B/pgbench" -h "$S" -c 4 -T 3600 postgres"#;
const MARK: &str = r#"as "$B/psql" -h "$S" -qc "insert into marks values($3)""#;
/// The clone of snapshot $3 has exactly the marks up to that number. Prints its count of pgbench transactions.
const CHECK: &str = r#"
ln -sfn ../wal "$D/pg_wal"; rm "$D/postmaster.pid" "$S/log"
start; trap 'stop immediate' EXIT
sql() { as "$B/psql" -h "$S" -Atc "$1"; }
grep 'automatic recovery' "$S/log"
sql 'select count(*), max(number) from marks' | diff - <(echo "$3|$3")
sql 'select sum(abalance) from pgbench_accounts union select sum(tbalance) from pgbench_tellers
  union select sum(bbalance) from pgbench_branches union select coalesce(sum(delta), 0) from pgbench_history' | wc -l | diff - <(echo 1)
as "$B/pg_amcheck" -h "$S" --install-missing --heapallindexed --parent-check postgres
sql 'select count(*) from pgbench_history'
stop fast; trap - EXIT; as "$B/pg_checksums" --check -D "$D" >/dev/null"#;

fn command(context: &Context, point: &Path, script: &str) -> std::process::Command {
    process::bash(
        &format!("{POSTGRES_FUNCTIONS}{script}"),
        &[point.join("pg"), context.scratch.join("pg")],
    )
}

fn run(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    let (tables, wal) = (cluster.mount("tables")?, cluster.mount("wal")?);
    let script = |script| command(context, &tables.point, script);
    process::check(
        "initdb",
        script(SET_UP).arg(wal.point.join("wal")),
        LIMIT * 2,
    )?;
    let mut load = Daemon::start(
        "pgbench",
        &mut script(LOAD),
        &context.scratch.join("pgbench.log"),
    )?;
    let (before, mut slowest) = (cluster.status()?.region_count(), Duration::ZERO);
    for number in 1..=SNAPSHOTS {
        std::thread::sleep(PAUSE);
        process::check("a commit", script(MARK).arg(number.to_string()), LIMIT)?;
        slowest = slowest.max(snapshot_under_faults(&mut cluster, number)?);
        ensure!(
            !has_ended(load.id()) && !load.output().contains("error"),
            "pgbench failed: {}",
            load.output()
        );
    }
    let splits = cluster.status()?.region_count().saturating_sub(before);
    ensure!(splits > 0, "no region was split");
    process::check("stopping PostgreSQL", &mut script("stop fast"), LIMIT)?;
    load.wait(LIMIT)?;
    wal.stop()?;
    context.bash(
        "deleting the database",
        r#"rm -r "$1"/*"#,
        &[&tables.point],
        LIMIT,
    )?;
    cluster.fsck_within(LIMIT)?;

    // Each snapshot is removed after its check. This order makes later ones read merged versions.
    let (held, mut transactions) = (used(&tables.point)?, [0; SNAPSHOTS]);
    for index in (0..SNAPSHOTS).map(|turn| turn * 7 % SNAPSHOTS) {
        transactions[index] = check_clone(context, &cluster, index + 1)
            .with_context(|| format!("snapshot {}", index + 1))?;
    }
    let last = transactions[SNAPSHOTS - 1];
    ensure!(
        transactions.is_sorted() && transactions[0] < last,
        "the snapshots hold {transactions:?} transactions"
    );
    await_empty(&cluster, &tables.point)?;
    tables.stop()?;
    cluster.fsck()?;
    let more = format!(
        "{last} transactions, {splits} splits, slowest snapshot {slowest:.1?}, {} MiB returned",
        held / MIB
    );
    Ok(Measurement::count(SNAPSHOTS, "clones pass", &more))
}

/// Takes a snapshot, and returns how long that took. A node is killed during every fourth, and returns two later.
fn snapshot_under_faults(cluster: &mut Cluster, number: usize) -> Result<Duration> {
    let mut victim = None;
    match number % 4 {
        1 => {
            victim = Some(cluster.find("a master is elected", LIMIT, |status| {
                match number % 8 {
                    1 => cluster.index_of(status.node(status.master?)?).ok(),
                    _ => cluster
                        .index_of(status.nodes.iter().max_by_key(|it| it.leaders)?)
                        .ok(),
                }
            })?)
        }
        3 => {
            let down = (0..NODES).find(|node| !cluster.is_launched(*node));
            cluster.restart(down.context("no node is down")?)?;
            cluster.heal(NODES)?;
            cluster.set("region_size", &format!("{}MiB", 84 - number * 4))?;
        }
        _ => {}
    }
    let mut create = cluster.command(&["snapshot", "create", "default", &format!("s{number}")]);
    let started = Instant::now();
    let creating =
        std::thread::spawn(move || process::check("snapshot create", &mut create, LIMIT));
    if let Some(victim) = victim {
        std::thread::sleep(Duration::from_millis(number as u64 * 4));
        cluster.kill(victim)?;
    }
    creating.join().ok().context("a thread panicked")??;
    Ok(started.elapsed())
}

fn check_clone(context: &Context, cluster: &Cluster, number: usize) -> Result<u64> {
    let (snapshot, clone) = (format!("s{number}"), format!("clone{number}"));
    cluster.ask(
        &[
            "volume",
            "clone",
            "default",
            &clone,
            "--snapshot",
            &snapshot,
        ],
        LIMIT,
    )?;
    let mount = cluster.mount_with(&clone, &["--volume", &clone])?;
    let output = process::check(
        "recovery",
        command(context, &mount.point, CHECK).arg(number.to_string()),
        LIMIT * 2,
    )?;
    mount.stop()?;
    cluster.ask(&["volume", "remove", &clone, "--now"], LIMIT)?;
    cluster.ask(&["snapshot", "remove", "default", &snapshot], LIMIT)?;
    Ok(output.lines().last().unwrap_or_default().parse()?)
}

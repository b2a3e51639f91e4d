//! Acceptance tests for the number of Raft entries that tar and SQLite need, counted in the nodes' logs.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase, up};

const LIMIT: Duration = Duration::from_secs(200);
const NODES: usize = 3;
const FILES: u32 = 200;
/// Elections and stalls on a loaded machine only add entries, so one good attempt suffices.
const ATTEMPTS: u32 = 3;

pub(super) const UNTAR: TestCase = TestCase {
    id: "untar-entries",
    title: "tar needs at most 5 log entries per file, and 1 with deferred metadata",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(600),
    run,
};

pub(super) const SQLITE_WAL: TestCase = TestCase {
    id: "sqlite-entries",
    title: "a SQLite transaction in WAL mode needs at most 1.2 log entries",
    requires: Requires::Mount,
    packages: &["fuse3", "sqlite3"],
    limit: Duration::from_secs(600),
    run: run_sqlite,
};

/// Each attempt's log grows past its first chunk, and is never reused. The count includes opening and closing the database.
fn run_sqlite(context: &Context) -> Result<Measurement> {
    const TRANSACTIONS: u32 = 600;
    const ENTRIES_MAX: f64 = 1.2;
    const INSERT: &str = r#"{
        echo 'pragma journal_mode=wal; pragma synchronous=full; create table t(a integer primary key, b);'
        for _ in $(seq "$2"); do echo 'insert into t(b) values(randomblob(100));'; done
    } | sqlite3 -bail "$1" >/dev/null"#;
    const CHECK: &str = r#"[ "$(sqlite3 "$1" 'pragma integrity_check')" = ok ]
        [ "$(sqlite3 "$1" 'select count(*) from t')" = "$2" ]"#;
    let cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    let (mount, reader) = (cluster.mount("writer")?, cluster.mount("reader")?);
    let (count, mut each) = (TRANSACTIONS.to_string(), f64::MAX);
    for attempt in 0..ATTEMPTS {
        let [written, read] =
            [&mount.point, &reader.point].map(|it| format!("{}/{attempt}.db", it.display()));
        let before = logged_entries(&cluster)?;
        context.bash("insert", INSERT, &[&written, &count], LIMIT)?;
        let entries = u32::try_from(logged_entries(&cluster)?.saturating_sub(before))?;
        ensure!(
            entries >= TRANSACTIONS,
            "found only {entries} new entries in the logs"
        );
        context.bash("check", CHECK, &[&read, &count], LIMIT)?;
        each = f64::from(entries) / f64::from(TRANSACTIONS);
        if each <= ENTRIES_MAX {
            break;
        }
    }
    ensure!(
        each <= ENTRIES_MAX,
        "{each:.2} entries per transaction; the limit is {ENTRIES_MAX}"
    );
    reader.stop()?;
    mount.stop()?;
    cluster.fsck()?;
    Ok(Measurement::new(each, "entries", "per transaction"))
}

fn run(context: &Context) -> Result<Measurement> {
    // As in a source tree, most of the files fit inline.
    let sizes = [300, 9000, 3000, 40_000].into_iter().cycle();
    for (number, size) in (0..FILES).zip(sizes) {
        let directory = context.scratch.join(format!("tree/{}", number / 50));
        fs::create_dir_all(&directory)?;
        fs::write(
            directory.join(number.to_string()),
            number.to_le_bytes().repeat(size / 4),
        )?;
    }
    context.bash("pack", r#"tar -cf tree.tar "$1""#, &["tree"], LIMIT)?;
    let cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    let durable = entries_per_file(context, &cluster, "durable", 5.0)?;
    cluster.ask(
        &["volume", "set", "default", "--metadata", "deferred"],
        LIMIT,
    )?;
    let deferred = entries_per_file(context, &cluster, "deferred", 1.0)?;
    cluster.fsck()?;
    Ok(Measurement::new(
        durable,
        "entries",
        &format!("per file; {deferred:.2} when deferred"),
    ))
}

fn entries_per_file(context: &Context, cluster: &Cluster, mode: &str, limit: f64) -> Result<f64> {
    let mount = cluster.mount(mode)?;
    let reader = cluster.mount(&format!("{mode}-reader"))?;
    let mut each = f64::MAX;
    for attempt in 0..ATTEMPTS {
        let name = format!("{mode}-{attempt}");
        let target = mount.point.join(&name);
        fs::create_dir(&target)?;
        let before = logged_entries(cluster)?;
        let script = r#"tar -C "$1" -xf tree.tar; "$2" sync "$3""#;
        context.bash(
            "unpack",
            script,
            &[&target, &context.binary, &mount.point],
            LIMIT,
        )?;
        let entries = u32::try_from(logged_entries(cluster)?.saturating_sub(before))?;
        ensure!(entries > 0, "found no new entries in the logs");
        context.bash(
            "compare",
            r#"tar -C "$1" -df tree.tar"#,
            &[reader.point.join(name)],
            LIMIT,
        )?;
        each = f64::from(entries) / f64::from(FILES);
        if each <= limit {
            break;
        }
    }
    ensure!(
        each <= limit,
        "{each:.2} entries per file with {mode} metadata; the limit is {limit}"
    );
    reader.stop()?;
    mount.stop()?;
    Ok(each)
}

/// The sum of all regions' last log indexes.
fn logged_entries(cluster: &Cluster) -> Result<usize> {
    let mut last = BTreeMap::new();
    for node in 0..NODES {
        for number in 1.. {
            let Ok(segment) = fs::read(cluster.data(node).join(format!("log-{number:04}"))) else {
                break;
            };
            // Segments are used in order.
            if segment.get(4096).is_none_or(|byte| *byte == 0) {
                break;
            }
            let blocks = (0..segment.len()).step_by(4096).map(|at| &segment[at..]);
            for batch in blocks.filter(|block| block.starts_with(b"PolyFSwb")) {
                note_indexes(batch, &mut last);
            }
        }
    }
    // Group 0 is the master.
    Ok(last.range(1..).map(|(_, index)| index).sum())
}

/// Reads the record headers of one batch (`docs/reference/format.md`), as far as they are complete.
fn note_indexes(batch: &[u8], last: &mut BTreeMap<usize, usize>) -> Option<()> {
    const ENTRY: u8 = 1;
    let number = |bytes: &[u8]| {
        bytes
            .iter()
            .rev()
            .fold(0, |sum, byte| (sum << 8) | usize::from(*byte))
    };
    let mut at = 84;
    for _ in 0..number(batch.get(72..76)?) {
        let header = batch.get(at..at + 44)?;
        if header[4] == ENTRY {
            let index = last.entry(number(&header[8..16])).or_default();
            *index = number(&header[16..24]).max(*index);
        }
        at += header.len() + number(&header[32..36]) + number(&header[36..40]);
    }
    Some(())
}

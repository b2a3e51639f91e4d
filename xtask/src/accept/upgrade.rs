//! A rolling upgrade from the previous release, under load through an old and a new mount.

use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

use super::cluster::Cluster;
use super::format::{compare, write_part};
use super::load::Load;
use super::tree::content;
use super::{Context, Figure, Line, Needs};

const NODES: usize = 3;
const PARTS: [&str; 2] = ["settled", "more"];
const BULK_BYTES: u64 = 24 << 20;
/// Each stage lasts for at least this many fsyncs on each mount, and this long.
const STAGE_SYNCS: u64 = 30;
const STAGE_TIME: Duration = Duration::from_secs(3);

/// Run by `cargo xtask nightly upgrade`, which supplies the old binary.
pub(super) const ROLLING: Line = Line {
    id: "rolling-upgrade",
    title: "a cluster of the previous release is upgraded node by node under load, and no call fails",
    needs: Needs::Mount,
    packages: &["attr", "fuse3"],
    limit: Duration::from_secs(30 * 60),
    run: rolling,
};

/// Load that writes through one mount and verifies through another.
struct Traffic {
    journal: Load,
    reader: PathBuf,
    /// Dropping it stops `files`.
    running: Sender<()>,
    files: JoinHandle<Result<u64>>,
}

/// What all traffic has done.
#[derive(Default)]
struct Totals {
    syncs: u64,
    files: u64,
    longest_sync: Duration,
}

impl Traffic {
    fn start(context: &Context, name: &str, writer: &Path, reader: &Path) -> Result<Self> {
        let (writer, reader) = (writer.join(name), reader.join(name));
        fs::create_dir(&writer)?;
        let (running, stopped) = channel();
        Ok(Self {
            journal: Load::writer(context, &writer),
            reader: reader.clone(),
            running,
            files: std::thread::spawn(move || {
                let mut count = 0;
                while stopped.try_recv() == Err(TryRecvError::Empty) {
                    replace_file(&writer, &reader, count)
                        .with_context(|| format!("file {count} in {}", writer.display()))?;
                    count += 1;
                }
                Ok(count)
            }),
        })
    }

    fn run_stage(&self) -> Result<()> {
        self.journal.await_outage(STAGE_SYNCS, STAGE_TIME)
    }

    /// Fails if any of its calls failed.
    fn finish(self, totals: &mut Totals) -> Result<()> {
        drop(self.running);
        let files = self
            .files
            .join()
            .map_err(|_| anyhow!("the file loop panicked"))??;
        ensure!(files > 0, "the file loop made no progress");
        let report = self.journal.end(&self.reader)?;
        totals.files += files;
        totals.syncs += report.acks;
        totals.longest_sync = totals.longest_sync.max(report.longest);
        Ok(())
    }
}

/// Replaces a file by a rename across directories. Sizes vary from inline to several chunks.
fn replace_file(writer: &Path, reader: &Path, number: u64) -> Result<()> {
    let bytes = content(number, 300 << (number % 4 * 4));
    fs::create_dir(writer.join("staging")).context("mkdir")?;
    let staged = writer.join("staging/file");
    let mut file = File::create_new(&staged).context("create")?;
    file.lock().context("flock")?;
    file.write_all(&bytes).context("write")?;
    file.write_all(b"excess").context("write")?;
    file.set_len(u64::try_from(bytes.len())?)
        .context("truncate")?;
    file.sync_all().context("fsync")?;
    fs::rename(staged, writer.join("file")).context("rename")?;
    let found = fs::read(reader.join("file")).context("read")?;
    ensure!(found == bytes, "the other mount reads different content");
    fs::remove_dir(reader.join("staging")).context("rmdir")
}

fn fill(context: &Context, root: &Path) -> Result<()> {
    PARTS
        .iter()
        .try_for_each(|part| write_part(context, root, part))?;
    let mut bulk = File::create(root.join("bulk"))?;
    bulk.write_all(&content(1, BULK_BYTES))?;
    Ok(bulk.sync_all()?)
}

fn verify(context: &Context, expected: &Path, root: &Path) -> Result<()> {
    for part in PARTS {
        compare(context, &expected.join(part), &root.join(part))?;
    }
    ensure!(
        fs::read(root.join("bulk"))? == fs::read(expected.join("bulk"))?,
        "the bulk file differs in {}",
        root.display()
    );
    Ok(())
}

/// Runs `upgrade` while the old mount holds a lock and an unlinked file. Both must survive.
fn with_open_files(old: &Path, new: &Path, upgrade: impl FnOnce() -> Result<()>) -> Result<()> {
    let locked = File::create(old.join("locked"))?;
    locked.lock()?;
    let bytes = content(2, 200_000);
    let mut orphan = File::create_new(old.join("orphan"))?;
    orphan.write_all(&bytes)?;
    orphan.sync_all()?;
    fs::remove_file(old.join("orphan"))?;
    upgrade()?;
    let rival = File::open(new.join("locked"))?.try_lock();
    ensure!(
        matches!(rival, Err(TryLockError::WouldBlock)),
        "the old mount's lock does not exclude the new mount: {rival:?}"
    );
    orphan.write_all(&bytes)?;
    orphan.sync_all()?;
    let mut found = vec![0; 2 * bytes.len()];
    orphan.read_exact_at(&mut found, 0)?;
    ensure!(found == bytes.repeat(2), "the unlinked file changed");
    Ok(())
}

/// Lowers `region_size`, waits for a split, and raises it again.
fn split(cluster: &Cluster, size: &str) -> Result<()> {
    let before = cluster.status()?.region_count();
    cluster.set("region_size", size)?;
    cluster.until("a region is split", |status| status.region_count() > before)?;
    cluster.set("region_size", "1GiB")?;
    cluster.heal(NODES).map(drop)
}

fn upgrade_nodes(cluster: &mut Cluster, traffic: &[Traffic]) -> Result<()> {
    let stage = || traffic.iter().try_for_each(Traffic::run_stage);
    stage()?;
    cluster.restart_waypoint(&[])?;
    for node in 0..NODES {
        cluster.stop(node)?;
        stage().with_context(|| format!("while node {} is down", node + 1))?;
        cluster.restart(node)?;
        cluster.heal(NODES)?;
        if node == 1 {
            // Both builds must apply a split in the same way.
            split(cluster, "2MiB")?;
        }
        stage().with_context(|| format!("after node {} was upgraded", node + 1))?;
    }
    Ok(())
}

/// Finishes the traffic even if `result` is an error, because a failed call is its likely cause.
fn finish(traffic: Vec<Traffic>, result: Result<()>, totals: &mut Totals) -> Result<()> {
    let finished = traffic.into_iter().try_for_each(|one| one.finish(totals));
    match result {
        Ok(()) => finished,
        Err(error) => finished.context(format!("{error:#}")).and(Err(error)),
    }
}

fn rolling(context: &Context) -> Result<Figure> {
    let released = context
        .old_binary
        .as_ref()
        .context("no old binary was given")?;
    let expected = context.directory("expected")?;
    fill(context, &expected)?;
    let mut cluster = Cluster::whole(released, &context.scratch, NODES)?;
    let old = cluster.mount("old")?;
    fill(context, &old.point)?;
    split(&cluster, "4MiB")?;
    let old_level = cluster.status()?.level().context("status has no level")?;

    cluster.set_binary(&context.binary);
    let new = cluster.mount("new")?;
    verify(context, &expected, &new.point).context("new mount, old nodes")?;
    let mut totals = Totals::default();
    with_open_files(&old.point, &new.point, || {
        let traffic = vec![
            Traffic::start(context, "by-old", &old.point, &new.point)?,
            Traffic::start(context, "by-new", &new.point, &old.point)?,
        ];
        let upgraded = upgrade_nodes(&mut cluster, &traffic);
        finish(traffic, upgraded, &mut totals)
    })?;
    verify(context, &expected, &old.point).context("old mount, new nodes")?;
    cluster.stays("the old mount holds the level back", |status| {
        status.level() <= Some(old_level)
    })?;

    let second = cluster.mount("second")?;
    let traffic = Traffic::start(context, "rising", &new.point, &second.point)?;
    traffic.run_stage()?;
    old.stop()?;
    let new_level = cluster.await_level_above(old_level)?;
    let risen = traffic.run_stage();
    finish(vec![traffic], risen, &mut totals)?;
    new.stop()?;
    second.stop()?;

    // The logs now hold entries of both builds and both levels.
    cluster.kill_all()?;
    cluster.start_again()?;
    cluster.heal(NODES)?;
    let fresh = cluster.mount("fresh")?;
    verify(context, &expected, &fresh.point).context("after the upgrade")?;
    fresh.stop()?;
    cluster.fsck()?;
    let (_, scrub) = cluster.scrub()?;
    ensure!(scrub.clean, "the replicas differ or are damaged: {scrub:?}");
    let Totals {
        syncs,
        files,
        longest_sync,
    } = totals;
    let more = format!(
        "{files} files, no failed call; longest fsync {longest_sync:.1?}; level {old_level} to {new_level}; fsck and scrub clean"
    );
    Ok(Figure::count(usize::try_from(syncs)?, "fsyncs", &more))
}

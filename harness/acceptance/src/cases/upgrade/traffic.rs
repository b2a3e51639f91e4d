//! The load during an upgrade, in which no call may fail.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::cases::Context;
use crate::cases::load::Load;
use crate::cases::tree::content;

/// Each stage lasts for at least this many fsyncs on each mount, and this long.
const STAGE_SYNCS: u64 = 30;
const STAGE_TIME: Duration = Duration::from_secs(3);

/// Load that writes through one mount and verifies through another.
pub(super) struct Traffic {
    journal: Load,
    reader: PathBuf,
    /// Dropping it stops `files`.
    running: Sender<()>,
    files: JoinHandle<Result<u64>>,
}

/// What all traffic has done.
#[derive(Default)]
pub(super) struct Totals {
    pub(super) syncs: u64,
    pub(super) files: u64,
    pub(super) longest_sync: Duration,
}

impl Traffic {
    pub(super) fn start(
        context: &Context,
        name: &str,
        writer: &Path,
        reader: &Path,
    ) -> Result<Self> {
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

    pub(super) fn run_stage(&self) -> Result<()> {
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

/// Finishes the traffic even if `result` is an error, because a failed call is its likely cause.
pub(super) fn finish(traffic: Vec<Traffic>, result: Result<()>, totals: &mut Totals) -> Result<()> {
    let finished = traffic.into_iter().try_for_each(|one| one.finish(totals));
    match result {
        Ok(()) => finished,
        Err(error) => finished.context(format!("{error:#}")).and(Err(error)),
    }
}

//! `polyfs watch`: reports the paths that change in a volume.

mod cursor_file;
mod hook;
mod report;

use std::time::Duration;

use anyhow::Context as _;
use polyfs_access::feed::Feed;
use polyfs_change_feed::{Batch, Rescan};
use polyfs_cli_support::{output, signals};
use polyfs_command_line::Watch;

use self::cursor_file::CursorFile;
use self::hook::Hook;
use self::report::Report;
use crate::cluster;

/// How long a signal waits for the current batch, which is otherwise repeated at the next start.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn run(options: &Watch) -> anyhow::Result<()> {
    let sink = Sink {
        json: options.common.json,
        hook: options.exec.as_deref().map(Hook::parse).transpose()?,
        cursor: options
            .cursor
            .as_deref()
            .map(CursorFile::open)
            .transpose()?,
    };
    cluster::block_on(watch(options, sink))
}

async fn watch(options: &Watch, mut sink: Sink) -> anyhow::Result<()> {
    let access = cluster::reach(&options.common.cluster).await?;
    let cursor = sink.cursor.as_ref().and_then(CursorFile::saved);
    let mut feed = Feed::open(access, &options.volume, cursor).await?;
    let mut end = signals::listen()?;
    let mut is_first = true;
    loop {
        let batch = tokio::select! {
            () = end.wait() => return Ok(()),
            batch = feed.next() => batch?,
        };
        // A slow reader or command must not stall the connections.
        let mut delivery = polyfs_threads::unblock(move || sink.deliver(&batch));
        let delivered = tokio::select! {
            biased;
            () = end.wait() => {
                let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, delivery).await;
                // Returning would let the batch start further commands.
                std::process::exit(0);
            }
            delivered = &mut delivery => delivered??,
        };
        let Some(returned) = delivered else {
            return Ok(());
        };
        sink = returned;
        if std::mem::take(&mut is_first) {
            output::notice(&format!("watching volume {}", options.volume));
        }
    }
}

/// Where events go.
struct Sink {
    json: bool,
    hook: Option<Hook>,
    cursor: Option<CursorFile>,
}

impl Sink {
    /// Reports a batch, then saves its cursor. `None` if stdout was closed.
    fn deliver(mut self, batch: &Batch) -> anyhow::Result<Option<Self>> {
        let gap = batch
            .rescan
            .filter(|it| *it != Rescan::NoCursor)
            .map(Report::Gap);
        for report in gap
            .into_iter()
            .chain(batch.events.iter().map(Report::Change))
        {
            if !output::print_to_reader(&if self.json {
                report.json()
            } else {
                report.text()
            })? {
                return Ok(None);
            }
            let Some(hook) = &self.hook else { continue };
            let status = hook
                .command(report)
                .status()
                .with_context(|| format!("cannot run the --exec command {}", hook.program()))?;
            if !status.success() {
                let failure = format!(
                    "the --exec command failed ({status}) for: {}",
                    report.text()
                );
                anyhow::ensure!(
                    self.cursor.is_none(),
                    "{failure}; the next start repeats this event. To ignore failures, write --exec 'CMD \"$1\" || true'"
                );
                output::notice(&failure);
            }
        }
        if let Some(cursor) = &mut self.cursor {
            cursor.advance(batch)?;
        }
        Ok(Some(self))
    }
}

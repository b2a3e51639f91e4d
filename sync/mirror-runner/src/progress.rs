//! Shows a round's progress: a bar on a terminal, occasional lines in a log, and each change of a dry run.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use parking_lot::Mutex;
use polyfs_cli_support::format::bytes;
use polyfs_cli_support::output;
use polyfs_mirror::{Event, Observer, Operation};

/// Shorter rounds show nothing.
const DRAW_INTERVAL: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
const FIGURES: &str = "{bytes}/{total_bytes} {bytes_per_sec} {eta}";

#[derive(Default)]
struct Counts {
    scanned: u64,
    files: u64,
    files_planned: u64,
    bytes: u64,
    bytes_planned: u64,
    /// When they were last shown, since the start of the round.
    shown: Duration,
}

/// The observer of one round. Its bar disappears when it is dropped.
pub struct Progress {
    labels: [&'static str; 2],
    lists_changes: bool,
    bar: Option<ProgressBar>,
    started: Instant,
    counts: Mutex<Counts>,
    cancellers: Vec<Box<dyn Fn() -> bool + Send + Sync>>,
}

impl Progress {
    /// `labels` name the left and the right side.
    pub fn new(labels: [&'static str; 2], dry_run: bool) -> Self {
        let bar = (!dry_run && std::io::stderr().is_terminal())
            .then(|| ProgressBar::new(1).with_style(polyfs_cli_support::progress::style(FIGURES)));
        Self {
            labels,
            lists_changes: dry_run,
            bar: bar.filter(|bar| !bar.is_hidden()),
            started: Instant::now(),
            counts: Mutex::default(),
            cancellers: Vec::new(),
        }
    }

    /// Sets whether each change is printed to stdout.
    pub const fn listing_changes(mut self, enabled: bool) -> Self {
        self.lists_changes = enabled;
        self
    }

    /// Adds a condition that cancels the round.
    pub(crate) fn cancelled_by(
        mut self,
        condition: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        self.cancellers.push(Box::new(condition));
        self
    }

    fn show(&self, counts: &Counts) {
        let files = format!(
            "{} scanned, {}/{} files",
            counts.scanned, counts.files, counts.files_planned
        );
        let Some(bar) = &self.bar else {
            return output::notice(&format!(
                "{files}, {} of {}",
                bytes(counts.bytes),
                bytes(counts.bytes_planned)
            ));
        };
        bar.set_message(files);
        bar.set_length(counts.bytes_planned.max(1));
        bar.set_position(counts.bytes);
    }
}

impl Observer for Progress {
    fn event(&self, event: Event<'_>) {
        let mut counts = self.counts.lock();
        match event {
            Event::Scanned(paths) => counts.scanned += paths,
            Event::Planned { files, bytes } => {
                counts.files_planned += files;
                counts.bytes_planned = counts.bytes_planned.saturating_add(bytes);
            }
            Event::Transferred(bytes) => counts.bytes += bytes,
            Event::Applied {
                side,
                operation,
                path,
            } => {
                counts.files += u64::from(operation == Operation::Copy);
                if self.lists_changes {
                    // The summary reports a broken stdout.
                    let _ = output::print(&format!("{}: {operation:<8} {path}", self.labels[side]));
                }
            }
        }
        let elapsed = self.started.elapsed();
        if elapsed
            >= counts.shown
                + if self.bar.is_some() {
                    DRAW_INTERVAL
                } else {
                    LOG_INTERVAL
                }
        {
            counts.shown = elapsed;
            self.show(&counts);
        }
    }

    fn cancelled(&self) -> bool {
        self.cancellers.iter().any(|condition| condition())
    }
}

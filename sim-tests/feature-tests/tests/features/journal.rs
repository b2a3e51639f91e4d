//! What a run leaves for its report, even if it ends in a panic: the log, the violations and the coverage marks.

use std::fmt;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_model::marks::Marks;
use polyfs_runtime_sim::true_time;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::Writer;

use super::feature::MARKS;

/// The steps of the run, and the product's warnings. `POLYFS_LOG` adds to it: `madsim=error` names each line's machine.
const FILTER: &str = "openraft=error,polyfs=warn,polyfs_sim_tests=info,sim::features=info";

/// Clones share their content.
#[derive(Clone)]
pub(super) struct Journal {
    log: Arc<Mutex<Vec<u8>>>,
    violations: Arc<Mutex<Vec<String>>>,
    marks: Arc<Mutex<Marks>>,
}

impl Journal {
    pub(super) fn new() -> Self {
        Self {
            log: Arc::default(),
            violations: Arc::default(),
            marks: Arc::new(Mutex::new(Marks::of(MARKS))),
        }
    }

    /// Records this thread's log until the guard is dropped.
    pub(super) fn record(&self) -> DefaultGuard {
        let more = std::env::var("POLYFS_LOG").unwrap_or_default();
        let time = |line: &mut Writer<'_>| write!(line, "{:>8.3}s", true_time().as_secs_f64());
        let journal = self.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(format!("{FILTER},{more}"))
            .with_ansi(false)
            .with_timer(time as fn(&mut Writer<'_>) -> fmt::Result)
            .with_writer(move || journal.clone());
        tracing::subscriber::set_default(subscriber.finish())
    }

    /// Fails the run, which continues so that one report shows all consequences.
    pub(super) fn violation(&self, what: String) {
        tracing::info!("VIOLATION: {what}");
        self.violations.lock().push(what);
    }

    pub(super) fn mark(&self, mark: &str) {
        self.mark_if(true, mark);
    }

    pub(super) fn mark_if(&self, has_occurred: bool, mark: &str) {
        if has_occurred {
            self.marks.lock().note(mark);
        }
    }

    pub(super) fn log(&self) -> String {
        String::from_utf8_lossy(&self.log.lock()).into_owned()
    }

    pub(super) fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }

    pub(super) fn marks(&self) -> Marks {
        self.marks.lock().clone()
    }
}

impl io::Write for Journal {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.log.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

//! Serves the client's questions about programs, keeps its facts in the journal, and reports fences (P22).

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use polyfs_client::programs::{Fact, FenceCause, Host, Program, ProgramId};

use crate::process::proc_files;
use crate::process::programs::{self, Programs};
use crate::saved::open_files::OpenFiles;

/// Receives the process ID of each fenced program. It must not block.
pub type OnFencedProgram = Box<dyn Fn(u32) + Send + Sync>;

#[derive(Default)]
struct Reports {
    callback: Option<OnFencedProgram>,
    /// Those from before there was a callback.
    pending: Vec<u32>,
}

/// The client's [`Host`].
pub(crate) struct Fences {
    pub(crate) programs: Programs,
    /// Set in a worker.
    pub(crate) files: OnceLock<Arc<OpenFiles>>,
    reports: Mutex<Reports>,
}

impl std::fmt::Debug for Fences {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fences").finish_non_exhaustive()
    }
}

impl Fences {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            programs: Programs::new(),
            files: OnceLock::new(),
            reports: Mutex::default(),
        })
    }

    pub(crate) fn set_callback(&self, callback: OnFencedProgram) {
        let mut reports = self.reports.lock();
        reports.pending.drain(..).for_each(&callback);
        reports.callback = Some(callback);
    }
}

impl Host for Fences {
    fn find(&self, id: ProgramId) -> Option<Arc<Program>> {
        self.programs.find(id)
    }

    fn descendants(&self, id: ProgramId) -> Vec<ProgramId> {
        self.programs.descendants(id)
    }

    fn save(&self, fact: Fact, value: Option<u64>) {
        if let Some(files) = self.files.get() {
            files.with_journal(|journal| journal.set_fact(fact, value));
        }
    }

    fn report(&self, id: ProgramId, cause: &FenceCause) {
        let Some(pid) = self.find(id).and_then(|it| programs::pid_of(it.id)) else {
            return tracing::error!(target: polyfs_driver::LOSS_LOG_TARGET, "this mount is fenced, because it cannot tell its callers apart: {cause}; all changes fail until it is mounted again");
        };
        let name = proc_files::pid_and_name(pid).map(|(_, name)| name);
        let name = name.unwrap_or_default();
        tracing::error!(target: polyfs_driver::LOSS_LOG_TARGET, pid, ?name, "a program is fenced, with its descendants and its container: {cause}; its changes fail until it is started again");
        let reports = &mut *self.reports.lock();
        match &reports.callback {
            Some(callback) => callback(pid),
            None => reports.pending.push(pid),
        }
    }
}

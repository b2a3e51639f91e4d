//! Directories whose old name the kernel is being told to drop ([`dentries`](crate::caches::dentries)).
//!
//! rename(2) looks a name up once more after ESTALE, and only once. Owns that this second LOOKUP is not answered before the old
//! name is out of the way. Deliberately holds back no first one: any other call moves the directory, with what is mounted in it.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use fuser::INodeNo;
use parking_lot::{Condvar, Mutex};

/// No answer waits longer: the kernel locks the old parent to drop the name, and the very call that waits may have locked it.
const PATIENCE: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct OldNames {
    directories: Mutex<HashSet<u64>>,
    dropped: Condvar,
}

/// The old name of a directory is in the way for as long as this lives.
#[derive(Debug)]
pub(crate) struct InTheWay(Arc<OldNames>, INodeNo);

impl Drop for InTheWay {
    fn drop(&mut self) {
        self.0.directories.lock().remove(&self.1.0);
        self.0.dropped.notify_all();
    }
}

impl OldNames {
    pub(crate) fn add(self: &Arc<Self>, directory: INodeNo) -> InTheWay {
        self.directories.lock().insert(directory.0);
        InTheWay(Arc::clone(self), directory)
    }

    pub(crate) fn contains(&self, directory: INodeNo) -> bool {
        self.directories.lock().contains(&directory.0)
    }

    /// Answers when the old name is gone, or after [`PATIENCE`]. From a thread of its own, for it is rare, and those that drop
    /// names may all be waiting for this answer.
    pub(crate) fn after(
        self: Arc<Self>,
        directory: INodeNo,
        answer: impl FnOnce() + Send + 'static,
    ) {
        let wait = move || {
            let is_there = |all: &mut HashSet<u64>| all.contains(&directory.0);
            self.dropped
                .wait_while_for(&mut self.directories.lock(), is_there, PATIENCE);
            answer();
        };
        let thread = std::thread::Builder::new().name("polyfs-lookup".into());
        if let Err(error) = thread.spawn(wait) {
            tracing::warn!(%error, "lookup failed: cannot start a thread");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const DIRECTORY: INodeNo = INodeNo(5);

    #[test]
    fn a_name_is_in_the_way_until_it_was_dropped() {
        let names = Arc::new(OldNames::default());
        let old = names.add(DIRECTORY);
        assert!(names.contains(DIRECTORY) && !names.contains(INodeNo(6)));
        drop(old);
        assert!(!names.contains(DIRECTORY));
    }

    #[test]
    fn a_name_that_is_never_dropped_holds_no_answer_back_for_ever() {
        let names = Arc::new(OldNames::default());
        let _old = names.add(DIRECTORY);
        let (answer, answered) = mpsc::channel();
        names.after(DIRECTORY, move || {
            answer.send(()).expect("it is waited for")
        });
        assert_eq!(answered.recv(), Ok(()));
    }
}

//! Partitions a history into per-file histories that can be checked separately.
//!
//! Linearizability is local (Herlihy and Wing 1990): a history is linearizable if each object's subhistory is.
//! Searching one part is faster than searching the whole.

use std::collections::BTreeSet;

use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

use super::{Event, History};

impl History {
    /// One part for each file whose content was used: the calls on it, and all namespace calls. Checking only the parts
    /// may miss a violation in the order of name and content changes.
    #[must_use]
    pub fn by_file(&self) -> Vec<Self> {
        let files: BTreeSet<Ino> = self.events.iter().filter_map(content_of).collect();
        let part = |file: Ino| {
            let concerns = |event: &&Event| {
                let other = |ino: &Ino| *ino != file && files.contains(ino);
                !inode_of(event).is_some_and(|ino| other(&ino))
            };
            self.with(self.events.iter().filter(concerns).cloned().collect())
        };
        files.iter().copied().map(part).collect()
    }
}

/// The inode of a call that involves nothing else.
const fn inode_of(event: &Event) -> Option<Ino> {
    match &event.call {
        Call::GetAttr { ino }
        | Call::Revalidate { ino, .. }
        | Call::SetAttr { ino, .. }
        | Call::Open { ino, .. }
        | Call::Flush { ino, .. }
        | Call::Release { ino, .. } => Some(*ino),
        _ => content_of(event),
    }
}

/// The file of a call that uses the content of an open file.
const fn content_of(event: &Event) -> Option<Ino> {
    match &event.call {
        Call::Read { ino, .. }
        | Call::Write { ino, .. }
        | Call::Allocate { ino, .. }
        | Call::Seek { ino, .. }
        | Call::Sync { ino, .. }
        | Call::SetLock { ino, .. }
        | Call::Unlock { ino, .. }
        | Call::TestLock { ino, .. }
        | Call::SetAttr {
            ino,
            handle: Some(_),
            ..
        } => Some(*ino),
        _ => None,
    }
}

//! A history cut into parts that can be judged one by one.
//!
//! Owns which calls concern one file alone. Linearizability is local (Herlihy and Wing 1990): a history is linearizable if
//! its parts are, each about one object; and a search through one part is shorter than through all of them at once.

use std::collections::BTreeSet;

use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

use super::{Event, History};

impl History {
    /// A part for each file whose content somebody used: what was done to it, and all that concerns names. What finds
    /// nothing wrong in any part may still miss an order of names and contents that only the whole shows.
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

/// The inode that a call is about, if it is about nothing else.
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

/// The file that a call is about, if it uses the content of one that is open.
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

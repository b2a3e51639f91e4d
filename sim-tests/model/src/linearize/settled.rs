//! Prunes the search using the known content of append-only files.
//!
//! Ten concurrent appends have millions of orders, and only the next read reveals the right one. But appended data
//! never changes, so any read, however much later, rules out positions for a record at once.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Reply};

use crate::history::{Event, Kind};
use crate::reference::Tree;

/// For each append-only file, the longest data read at each offset.
pub(super) struct Settled(BTreeMap<Ino, BTreeMap<u64, Bytes>>);

impl Settled {
    pub(super) fn of(events: &[Event]) -> Self {
        let changed: BTreeSet<Ino> = events.iter().filter_map(changes).collect();
        let mut files: BTreeMap<Ino, BTreeMap<u64, Bytes>> = BTreeMap::new();
        for event in events {
            let (Call::Read { ino, offset, .. }, Some((_, Ok(Reply::Data(data))))) =
                (&event.call, &event.ended)
            else {
                continue;
            };
            if changed.contains(ino) {
                continue;
            }
            let longest = files.entry(*ino).or_default().entry(*offset).or_default();
            if longest.len() < data.len() {
                *longest = data.clone();
            }
        }
        Self(files)
    }

    /// Whether the known content allows an event to come next.
    pub(super) fn admits(&self, tree: &Tree, event: &Event) -> bool {
        let Call::Write {
            ino,
            offset: None,
            data,
            ..
        } = &event.call
        else {
            return true;
        };
        let (Some(reads), Some(start)) = (self.0.get(ino), tree.size(*ino)) else {
            return true;
        };
        let end = start + data.len() as u64;
        reads.range(..end).all(|(from, read)| {
            let (low, high) = (start.max(*from), end.min(from + read.len() as u64));
            low >= high
                || part(data, low - start, high - start) == part(read, low - from, high - from)
        })
    }
}

fn part(bytes: &[u8], from: u64, to: u64) -> &[u8] {
    let at = |offset| usize::try_from(offset).expect("within what is in memory");
    &bytes[at(from)..at(to)]
}

/// The file whose content an event changes other than by appending.
fn changes(event: &Event) -> Option<Ino> {
    match &event.call {
        Call::Write {
            ino,
            offset: Some(_),
            ..
        }
        | Call::Allocate { ino, .. } => Some(*ino),
        Call::SetAttr {
            ino, size: Some(_), ..
        } => Some(*ino),
        Call::Open { ino, flags } if flags.truncate => Some(*ino),
        Call::Sync { ino, .. } if event.kind == Kind::Lost => Some(*ino),
        // Only the reply identifies the truncated file.
        Call::Create { flags, .. } if flags.truncate => match &event.ended {
            Some((_, Ok(Reply::Created(attr, _)))) => Some(attr.ino),
            _ => None,
        },
        _ => None,
    }
}

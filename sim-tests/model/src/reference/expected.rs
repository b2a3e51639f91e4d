//! The expected reply to a successful call, and its comparison with the real one.
//!
//! Expectations are data rather than code, so that a failure can be described.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::attr::Name;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Reply;

use super::node::Shown;

fn listed<'a>(names: impl IntoIterator<Item = &'a Name>) -> String {
    let names = names.into_iter().map(|name| String::from_utf8_lossy(name));
    let names: Vec<_> = names.collect();
    format!("{} names: {}", names.len(), names.join(" "))
}

/// The reply that a local filesystem would give.
#[derive(Debug)]
pub(super) enum Expected {
    Done,
    Attr(Shown),
    Created(Shown),
    /// This inode, with any attributes.
    Linked(Ino),
    Opened,
    Data(Vec<u8>),
    /// Any data, because the file's writes were lost.
    AnyData,
    Written(usize),
    /// In any order.
    Names(BTreeSet<Name>),
    /// A call may list part of the directory. It must list all if it begins at the start and returns fewer entries than
    /// its limit.
    Entries {
        entries: BTreeMap<Name, Ino>,
        /// The limit of a listing that begins at the start.
        limit: Option<u32>,
    },
    /// Whether there is no conflicting lock.
    Lock {
        free: bool,
    },
    /// Any offset.
    Offset,
    /// Any statistics.
    Stats,
}

impl Expected {
    /// Whether the reply names the expected inode, whatever its attributes.
    pub(super) fn names(&self, reply: &Reply) -> bool {
        match (self, reply) {
            (Self::Attr(shown), Reply::Attr(attr))
            | (Self::Created(shown), Reply::Created(attr, _)) => {
                shown.kind == attr.kind && shown.ino.is_none_or(|ino| ino == attr.ino)
            }
            _ => self.admits(reply),
        }
    }

    /// Describes the expectation for comparison with `reply`, in failure reports.
    pub(super) fn told(&self, reply: Option<&Reply>) -> String {
        match (self, reply) {
            (Self::Attr(shown) | Self::Created(shown), _) => shown.told(),
            (Self::Data(bytes), Some(Reply::Data(data))) => {
                let same = bytes
                    .iter()
                    .zip(data)
                    .take_while(|(one, other)| one == other);
                let (same, len) = (same.count(), bytes.len());
                match (bytes.get(same), data.get(same)) {
                    (Some(byte), Some(other)) => {
                        format!("{len} bytes, and byte {same} is {byte:02x}, not {other:02x}")
                    }
                    _ => format!("{len} bytes"),
                }
            }
            (Self::Data(bytes), _) => format!("{} bytes", bytes.len()),
            (Self::Names(names), _) => listed(names),
            (Self::Entries { entries, .. }, _) => listed(entries.keys()),
            _ => format!("{self:?}"),
        }
    }

    /// Whether a local filesystem could have given this reply.
    pub(super) fn admits(&self, reply: &Reply) -> bool {
        match (self, reply) {
            (Self::Done, Reply::Done)
            | (Self::Opened, Reply::Opened(_))
            | (Self::AnyData, Reply::Data(_))
            | (Self::Offset, Reply::Offset(_))
            | (Self::Stats, Reply::Stats(_)) => true,
            // A step of a call whose attributes no caller sees.
            (Self::Attr(_) | Self::Linked(_), Reply::Done) => true,
            (Self::Attr(shown), Reply::Attr(attr))
            | (Self::Created(shown), Reply::Created(attr, _)) => shown.is(attr),
            (Self::Linked(ino), Reply::Attr(attr)) => attr.ino == *ino || ino.0 > i64::MAX as u64,
            (Self::Data(bytes), Reply::Data(data)) => data == bytes,
            (Self::Written(len), Reply::Written(written)) => usize::try_from(*written) == Ok(*len),
            (Self::Names(names), Reply::Names(found)) => {
                found.iter().cloned().collect::<BTreeSet<_>>() == *names
            }
            (Self::Lock { free }, Reply::Lock(held)) => held.is_none() == *free,
            (Self::Entries { entries, limit }, Reply::Entries(found)) => {
                let mut names = found
                    .iter()
                    .filter(|entry| entry.name != b"." && entry.name != b"..");
                let shown = names.clone().count();
                let whole = limit.is_some_and(|limit| found.len() < limit as usize);
                (!whole || shown == entries.len())
                    && names.all(|entry| {
                        let named = entries.get(&entry.name);
                        named.is_some_and(|named| *named == entry.ino || named.0 > i64::MAX as u64)
                    })
            }
            _ => false,
        }
    }
}

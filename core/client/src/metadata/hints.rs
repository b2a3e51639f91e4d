//! Metadata that needs no lease: it never changes (salts, inode kinds), or the region verifies it (last seen entries).
//!
//! Also holds reserved directory inode numbers and the latest file time seen (P9).

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{Attr, FileKind, Name};
use polyfs_schema::place::{Ino, Salt};
use polyfs_schema::request::{MetaReply, Seen};
use polyfs_schema::time::Timestamp;

use super::open_predictor::OpenPredictor;
use super::paths::Paths;
use super::stat_predictor::StatPredictor;
use super::walk_predictor::WalkPredictor;

/// The capacity of each table.
const ENTRIES_MAX: usize = 16_384;

/// Metadata cached without a lease.
#[derive(Debug, Default)]
pub(crate) struct Hints {
    salts: SortedMap<Ino, Salt>,
    kinds: SortedMap<Ino, FileKind>,
    /// Each is valid while its inode has this change number.
    acls: SortedMap<(Ino, AclKind), (u64, Bytes)>,
    names: SortedMap<(Ino, Name), Option<Seen>>,
    pub(crate) open_predictor: OpenPredictor,
    pub(crate) stat_predictor: StatPredictor,
    pub(crate) walk_predictor: WalkPredictor,
    pub(crate) paths: Paths,
    /// Reserved numbers for directories to be made.
    pub(crate) reserved_dirs: Vec<Ino>,
    /// Every new directory goes to a random region, not only those at the top level.
    pub(crate) scatters_dirs: bool,
    /// The highest file time this mount has seen, if that is near `wall`.
    seen: Timestamp,
    /// The mount's clock.
    wall: Timestamp,
}

impl Hints {
    /// Learns from an inode's attributes.
    pub(crate) fn learn(&mut self, attr: &Attr) {
        if attr.kind == FileKind::Directory {
            bound(&mut self.salts);
            self.salts.insert(attr.ino, attr.salt);
        }
        bound(&mut self.kinds);
        self.kinds.insert(attr.ino, attr.kind);
        self.observe_time(attr.ctime);
        self.observe_time(attr.btime);
    }

    /// Learns from a response.
    pub(crate) fn learn_reply(&mut self, reply: &MetaReply) {
        match reply {
            MetaReply::Inode { attr, .. }
            | MetaReply::Made { attr, .. }
            | MetaReply::Content { attr, .. } => self.learn(attr),
            MetaReply::Batch(reply) => {
                self.learn(&reply.attr);
                if let Some(attr) = &reply.follow_up {
                    self.learn(attr);
                }
            }
            MetaReply::Granted(grant) => self.learn(&grant.attr),
            MetaReply::Part(part) => self.observe_time(part.ctime),
            MetaReply::Elsewhere { seen } => {
                bound(&mut self.kinds);
                self.kinds.insert(seen.ino, seen.kind);
            }
            MetaReply::Done
            | MetaReply::Reserved(_)
            | MetaReply::Map { .. }
            | MetaReply::Grants(_)
            | MetaReply::Clone(_)
            | MetaReply::Feed(_)
            | MetaReply::Bytes(_)
            | MetaReply::Names(_)
            | MetaReply::Entries { .. }
            | MetaReply::Lock(_)
            | MetaReply::LocksGiven { .. }
            | MetaReply::Deferred(_)
            | MetaReply::LocksAreYours { .. }
            | MetaReply::Named(_)
            | MetaReply::Records(_) => {}
        }
    }

    /// A directory's salt.
    pub(crate) fn salt(&self, dir: Ino) -> Option<Salt> {
        self.salts.get(&dir).copied()
    }

    /// An inode's kind.
    pub(crate) fn kind(&self, ino: Ino) -> Option<FileKind> {
        self.kinds.get(&ino).copied()
    }

    /// An inode's ACL as of a change number.
    pub(crate) fn acl(&self, key: (Ino, AclKind), change: u64) -> Option<Bytes> {
        let (cached_at, acl) = self.acls.get(&key)?;
        (*cached_at == change).then(|| acl.clone())
    }

    pub(crate) fn note_acl(&mut self, key: (Ino, AclKind), change: u64, acl: &Bytes) {
        bound(&mut self.acls);
        self.acls.insert(key, (change, acl.clone()));
    }

    /// The inode last seen under a name; `Some(None)` if the name did not exist.
    pub(crate) fn name(&self, dir: Ino, name: &Name) -> Option<Option<Seen>> {
        self.names.get(&(dir, name.clone())).copied()
    }

    pub(crate) fn note_name(&mut self, dir: Ino, name: &Name, seen: Option<Seen>) {
        if let Some(seen) = seen {
            self.paths.record(seen.ino, dir, name);
        }
        bound(&mut self.names);
        self.names.insert((dir, name.clone()), seen);
    }

    pub(crate) fn forget_name(&mut self, dir: Ino, name: &Name) {
        self.names.remove(&(dir, name.clone()));
    }

    /// The latest file time that this mount has seen.
    pub(crate) const fn latest_time(&self) -> Timestamp {
        self.seen
    }

    pub(crate) fn observe_time(&mut self, time: Timestamp) {
        if time > self.seen && !time.is_far_after(self.wall) {
            self.seen = time;
        }
    }

    /// Keeps [`Self::latest_time`] near the mount's clock, so that a leader can check its own against it.
    pub(crate) fn set_clock(&mut self, wall: Timestamp) {
        self.wall = wall;
        if self.seen.is_far_after(wall) || self.seen + Timestamp::SKEW_MAX / 2 < wall {
            self.seen = wall;
        }
    }
}

fn bound<K: Ord, V>(map: &mut SortedMap<K, V>) {
    if map.len() >= ENTRIES_MAX {
        map.clear();
    }
}

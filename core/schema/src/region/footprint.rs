//! What each metadata operation and transaction step reads and changes.
//!
//! The one table behind routing, view recalls, intent checks, the client's cache invalidation, admission on a full disk,
//! quotas and access control. It depends on arguments alone; effects are in `region`.

use alloc::vec;
use alloc::vec::Vec;

use crate::attr::{FileKind, Name};
use crate::deferred::{Change, DeferredOp};
use crate::ids::VolumeId;
use crate::place::{Ino, NameHash, Place, Places, Salt};
use crate::request::{ContentOp, FollowUp, LeaseKind, MetaOp, OpBatch};
use crate::txn::{Step, rename_lock_place};
use crate::vfs::LockKind;
use crate::volume::{VolumeAction, VolumeOp};

/// The key of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryKey<'a> {
    /// The directory.
    pub dir: Ino,
    /// The directory's hash salt.
    pub salt: Salt,
    /// The entry's name.
    pub name: &'a Name,
}

impl EntryKey<'_> {
    /// Where the entry is stored.
    #[must_use]
    pub fn place(self) -> Place {
        NameHash::of(self.salt, self.name).place(self.dir)
    }
}

/// The right that an operation's sender needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// A read-only mount may send it.
    Read,
    /// It modifies the filesystem or takes a write lock.
    Write,
    /// Only nodes send it.
    Cluster,
}

/// The keys and resources that a [`MetaOp`] uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Footprint<'a> {
    /// The place of its first key, whose region executes it. `None` if it applies to any region.
    pub place: Option<Place>,
    /// Entries that it reads and may change, together with their directories' fragments.
    pub entries: Vec<EntryKey<'a>>,
    /// Inodes whose attributes it changes. The response caches them again.
    pub changes: Vec<Ino>,
    /// Inodes that it changes by moving or replacing their entries.
    pub moves: Vec<Ino>,
    /// Other inodes that it names. Their attributes stay, so their views are not recalled.
    pub reads: Vec<Ino>,
    /// It also changes whichever inode its entry names.
    pub unlinks: bool,
    /// It may change the link counts of its entries' directories.
    pub counts_subdirs: bool,
    /// It changes the fragments of the directories in `changes`.
    pub changes_fragments: bool,
    /// It may create an inode.
    pub creates: bool,
    /// The inode number that the sender chose for a new directory.
    pub home: Option<Ino>,
    /// It is refused when the disk is full.
    pub needs_space: bool,
    /// The file whose exclusive content lease the sender must hold.
    pub needs_lease: Option<Ino>,
    /// The content lease that it requests for the file it creates.
    pub wants_lease: Option<LeaseKind>,
    /// The right that the sender needs.
    pub access: Access,
}

impl<'a> Footprint<'a> {
    const fn new(place: Option<Place>, access: Access) -> Self {
        Self {
            place,
            entries: Vec::new(),
            changes: Vec::new(),
            moves: Vec::new(),
            reads: Vec::new(),
            unlinks: false,
            counts_subdirs: false,
            changes_fragments: false,
            creates: false,
            home: None,
            needs_space: false,
            needs_lease: None,
            wants_lease: None,
            access,
        }
    }

    fn entry(dir: Ino, salt: Salt, name: &'a Name) -> Self {
        Self::new(None, Access::Write).and_entry(dir, salt, name)
    }

    fn and_entry(mut self, dir: Ino, salt: Salt, name: &'a Name) -> Self {
        let entry = EntryKey { dir, salt, name };
        self.place.get_or_insert_with(|| entry.place());
        self.entries.push(entry);
        self
    }

    fn changing(ino: Ino) -> Self {
        Self {
            changes: vec![ino],
            ..Self::new(Some(ino.place()), Access::Write)
        }
    }

    fn reading(reads: Vec<Ino>, access: Access) -> Self {
        let place = reads.first().map_or(Place(0), |ino| ino.place());
        Self {
            reads,
            ..Self::new(Some(place), access)
        }
    }

    /// Locks take almost no space, and a delete may wait for one.
    fn locking(ino: Ino, kinds: impl IntoIterator<Item = LockKind>) -> Self {
        let writes = kinds.into_iter().any(|kind| kind == LockKind::Exclusive);
        Self::reading(vec![ino], if writes { Access::Write } else { Access::Read })
    }

    fn batch(batch: &'a OpBatch) -> Self {
        let change = Self {
            needs_space: needs_space(&batch.change),
            needs_lease: Some(batch.ino),
            ..Self::changing(batch.ino)
        };
        match &batch.follow_up {
            None | Some(FollowUp::SetAttr(_)) => change,
            Some(FollowUp::Create {
                dir, salt, name, ..
            }) => Self {
                creates: true,
                needs_space: true,
                wants_lease: Some(LeaseKind::Exclusive),
                ..change.and_entry(*dir, *salt, name)
            },
        }
    }

    /// Deferred changes are acknowledged already, so only their lease needs space and quota.
    fn deferred(op: &'a DeferredOp) -> Self {
        match op {
            DeferredOp::Acquire { dir, .. } => Self {
                needs_space: true,
                ..Self::changing(*dir)
            },
            DeferredOp::Reserve { dir, .. } => Self {
                needs_space: true,
                ..Self::reading(vec![*dir], Access::Write)
            },
            DeferredOp::AcquireAhead { dirs, .. } => Self {
                needs_space: true,
                ..Self::reading(dirs.clone(), Access::Write)
            },
            DeferredOp::Release { leases } => {
                Self::reading(leases.iter().map(|it| it.dir).collect(), Access::Write)
            }
            DeferredOp::Apply { changes, .. } => {
                let all = || changes.iter().map(|it| &it.change);
                let mut inodes: Vec<Ino> = all().flat_map(Change::inodes).collect();
                inodes.dedup();
                Self {
                    entries: all().flat_map(Change::entries).collect(),
                    changes: inodes,
                    counts_subdirs: true,
                    changes_fragments: true,
                    ..Self::new(all().next().map(Change::place), Access::Write)
                }
            }
        }
    }

    /// The directories of its entries.
    pub fn dirs(&self) -> impl Iterator<Item = Ino> {
        self.entries.iter().map(|entry| entry.dir)
    }

    /// The inodes whose views are recalled first, apart from the one that it [`unlinks`](Self::unlinks). May repeat.
    pub fn recalls(&self) -> impl Iterator<Item = Ino> {
        self.dirs()
            .chain(self.changes.iter().chain(&self.moves).copied())
    }

    /// Every existing inode that it names, in any region. May repeat.
    pub fn inodes(&self) -> impl Iterator<Item = Ino> {
        self.recalls().chain(self.reads.iter().copied())
    }

    /// Whether its response may carry a content lease or views.
    #[must_use]
    pub fn is_cached(&self) -> bool {
        self.wants_lease.is_some() || self.recalls().next().is_some()
    }

    /// Whether it is a program's change to entries or attributes, rather than to content or locks.
    #[must_use]
    pub fn changes_namespace(&self) -> bool {
        self.access == Access::Write
            && self.needs_lease.is_none()
            && self.recalls().next().is_some()
    }
}

impl MetaOp {
    /// The place of the operation's first key. Its region executes the operation and remembers the response.
    #[must_use]
    pub fn first_place(&self) -> Place {
        self.footprint().place.unwrap_or(Place(0))
    }

    /// What the operation reads, changes and needs.
    #[must_use]
    #[rustfmt::skip]
    pub fn footprint(&self) -> Footprint<'_> {
        match self {
            Self::Reserve { buckets } => {
                let place = buckets.first().map_or(Place(0), |bucket| Place::new(*bucket, 0));
                Footprint { needs_space: true, ..Footprint::new(Some(place), Access::Write) }
            }
            Self::Make { dir, salt, name, new, home, lease, .. }
            | Self::MakeWithUmask { dir, salt, name, new, home, lease, .. } => Footprint {
                counts_subdirs: new.kind == FileKind::Directory,
                creates: true,
                needs_space: true,
                home: home.map(|(ino, _)| ino),
                wants_lease: *lease,
                ..Footprint::entry(*dir, *salt, name)
            },
            Self::MakeTemporary { dir, salt, lease, .. } => Footprint {
                place: Some(NameHash::of(*salt, b"").place(*dir)),
                creates: true,
                needs_space: true,
                wants_lease: *lease,
                ..Footprint::reading(vec![*dir], Access::Write)
            },
            Self::Unlink { dir, salt, name } => Footprint { unlinks: true, ..Footprint::entry(*dir, *salt, name) },
            Self::RemoveDir { dir, salt, name, .. } => {
                Footprint { unlinks: true, counts_subdirs: true, ..Footprint::entry(*dir, *salt, name) }
            }
            Self::Rename { dir, salt, name, source, to_dir, to_salt, to_name, target, mode } => Footprint {
                creates: mode.whiteout().is_some(),
                moves: target.iter().chain([source]).map(|seen| seen.ino).collect(),
                counts_subdirs: target.iter().chain([source]).any(|seen| seen.kind == FileKind::Directory),
                needs_space: true,
                ..Footprint::entry(*dir, *salt, name).and_entry(*to_dir, *to_salt, to_name)
            },
            Self::Link { dir, salt, name, target } => {
                Footprint { changes: vec![target.ino], needs_space: true, ..Footprint::entry(*dir, *salt, name) }
            }
            Self::SetAttr { ino, .. } => Footprint {
                changes_fragments: true,
                ..Footprint::changing(*ino)
            },
            Self::SetXattr { ino, .. } | Self::RemoveXattr { ino, .. } => Footprint {
                needs_space: matches!(self, Self::SetXattr { .. }),
                ..Footprint::changing(*ino)
            },
            Self::Content { ino, change, .. } | Self::TrackedContent { ino, change, .. } => Footprint {
                needs_space: needs_space(change),
                needs_lease: Some(*ino),
                ..Footprint::changing(*ino)
            },
            Self::Batch(batch) => Footprint::batch(batch),
            Self::SetLock { ino, lock, .. } => Footprint::locking(*ino, [lock.kind]),
            Self::Unlock { ino, .. } => Footprint::locking(*ino, []),
            Self::ReturnLocks { ino, locks, .. } => {
                Footprint::locking(*ino, locks.iter().flatten().map(|held| held.range.kind))
            }
            Self::ReclaimLocks { ino, locks, .. } => {
                Footprint::locking(*ino, locks.iter().map(|held| held.range.kind))
            }
            // An inode without links is never cached, so freeing it recalls nothing.
            Self::NotOpen { inos } | Self::NotOpenIn { inos, .. } => Footprint::reading(inos.clone(), Access::Read),
            Self::Reclaimed { chunks } => {
                Footprint::reading(chunks.iter().map(|chunk| chunk.ino).collect(), Access::Cluster)
            }
            Self::Deferred(op) => Footprint::deferred(op),
            Self::Volume(VolumeOp { place, action }) => Footprint {
                needs_space: matches!(action, VolumeAction::Import(..)),
                ..Footprint::new(Some(*place), Access::Cluster)
            },
            Self::Takeover { ino, .. } | Self::RecoverTail { ino, .. } => {
                Footprint { access: Access::Cluster, ..Footprint::changing(*ino) }
            }
            Self::Feed(_) | Self::EndSessions(_) | Self::AdmitSession { .. } | Self::EndSession { .. }
            | Self::SkipNumbers => Footprint::new(None, Access::Cluster),
        }
    }
}

const fn needs_space(change: &ContentOp) -> bool {
    match change {
        ContentOp::Allocate { .. }
        | ContentOp::AllocateRanges { .. }
        | ContentOp::WriteInline { .. }
        | ContentOp::ToChunks => true,
        ContentOp::EditInline(edit) => edit.size > 0,
        // A commit only records data that is already stored.
        ContentOp::Commit { .. }
        | ContentOp::Times { .. }
        | ContentOp::Truncate { .. }
        | ContentOp::Unshare { .. }
        | ContentOp::CutDone { .. }
        | ContentOp::TailCleared { .. }
        | ContentOp::OpenTail
        | ContentOp::CloseTail { .. }
        | ContentOp::Free { .. } => false,
    }
}

/// The key that a [`Step`] changes, and that its intent guards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum StepKey<'a> {
    Entry(EntryKey<'a>),
    Inode(Ino),
    /// An inode that the step creates. No client has a view of it yet.
    NewInode(Ino),
    /// The extended attributes of such an inode.
    NewXattrs(Ino),
    /// A directory's link count. Changes to it commute.
    Subdirs(Ino),
    /// A directory's fragments in all regions of its bucket.
    Fragments(Ino),
    RenameLock(VolumeId),
}

impl StepKey<'_> {
    /// The inode that the key belongs to; for an entry, the directory.
    pub const fn ino(self) -> Option<Ino> {
        match self {
            Self::Entry(entry) => Some(entry.dir),
            Self::Inode(ino)
            | Self::NewInode(ino)
            | Self::NewXattrs(ino)
            | Self::Subdirs(ino)
            | Self::Fragments(ino) => Some(ino),
            Self::RenameLock(_) => None,
        }
    }
}

impl Step {
    /// The places whose regions take part in the step: one place, or a directory's whole bucket.
    #[must_use]
    pub fn places(&self) -> Places {
        let Place(start) = match self.key() {
            StepKey::Entry(entry) => entry.place(),
            StepKey::Inode(ino)
            | StepKey::NewInode(ino)
            | StepKey::NewXattrs(ino)
            | StepKey::Subdirs(ino) => ino.place(),
            StepKey::RenameLock(volume) => rename_lock_place(volume),
            StepKey::Fragments(dir) => return dir.bucket().places(),
        };
        Places {
            start,
            end: start.saturating_add(1),
        }
    }

    /// The record that the step changes.
    #[rustfmt::skip]
    pub const fn key(&self) -> StepKey<'_> {
        match self {
            Self::Insert { dir, salt, name, .. }
            | Self::Remove { dir, salt, name, .. }
            | Self::Replace { dir, salt, name, .. }
            | Self::Refuse { dir, salt, name, .. } => StepKey::Entry(EntryKey { dir: *dir, salt: *salt, name }),
            Self::Create { ino, .. } => StepKey::NewInode(*ino),
            Self::InheritAcl { ino, .. } => StepKey::NewXattrs(*ino),
            Self::AddLink { ino } | Self::DropLink { ino } | Self::Moved { ino, .. } => StepKey::Inode(*ino),
            Self::DropDir { dir } | Self::SetAttr { dir, .. } => StepKey::Inode(*dir),
            Self::Subdirs { dir, .. } => StepKey::Subdirs(*dir),
            Self::Kill { dir } | Self::Inherit { dir, .. } | Self::DefaultAcl { dir, .. } => StepKey::Fragments(*dir),
            Self::InVolume { ino, entry: Some((salt, name)), .. } => StepKey::Entry(EntryKey { dir: *ino, salt: *salt, name }),
            Self::InVolume { ino, entry: None, .. } => StepKey::Inode(*ino),
            Self::RenameLock { volume } => StepKey::RenameLock(*volume),
        }
    }
}

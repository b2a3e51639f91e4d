//! The inconsistencies that fsck can report.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::attr::FileKind;
use crate::data::ChunkName;
use crate::ids::NodeId;
use crate::messages::FindingText;
use crate::place::Ino;

/// A violated filesystem invariant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum Finding {
    /// A directory entry points to a missing inode.
    EntryWithoutInode { dir: Ino, child: Ino },
    /// An entry and its inode disagree on the file type.
    KindDiffers {
        dir: Ino,
        child: Ino,
        entry: FileKind,
        inode: FileKind,
    },
    /// The link count differs from the number of entries.
    LinkCount { ino: Ino, names: u64, nlink: u32 },
    /// A directory does not have exactly one entry pointing to it.
    DirectoryNames { ino: Ino, names: u64 },
    /// A directory's link count does not match its subdirectories.
    SubdirectoryCount { ino: Ino, subdirs: u32, nlink: u32 },
    /// A directory's recorded parent has no entry for it.
    WrongParent { ino: Ino, parent: Ino },
    /// A directory's entry count is wrong.
    EntryCount {
        dir: Ino,
        entries: u64,
        counted: u64,
    },
    /// A directory has entries and no fragment.
    NoFragment { dir: Ino },
    /// An unlinked inode has no orphan record.
    Forgotten { ino: Ino },
    /// A record belongs to a missing inode.
    Stray { ino: Ino, what: String },
    /// Two runs of a chunk map hold one chunk.
    RunsOverlap { ino: Ino, number: u64 },
    /// An inode's chunk count does not match its chunk map.
    ChunkCount { ino: Ino, named: u64, counted: u64 },
    /// A record cannot be decoded.
    Undecodable { key: Vec<u8>, what: String },
    /// A written chunk is missing.
    ChunkMissing { chunk: ChunkName },
    /// A chunk's checksums do not match.
    ChunkDamaged { chunk: ChunkName },
    /// A chunk has leaked: it is neither mapped nor queued for deletion.
    ChunkUnclaimed { chunk: ChunkName },
    /// Unreachable directories that form a cycle, sorted by inode number.
    Cycle { dirs: Vec<Ino> },
    /// An entry names an inode of another volume.
    WrongVolume { dir: Ino, child: Ino },
    /// Pages that are kept for snapshots are missing, or their checksums do not match.
    SnapshotDataDamaged { chunk: ChunkName },
    /// A snapshot's metadata violates one of the other invariants.
    SnapshotDamaged {
        volume: crate::ids::VolumeId,
        name: String,
        what: String,
    },
    /// A holder's shard of a sealed chunk is missing or damaged.
    ShardDamaged { chunk: ChunkName, node: NodeId },
    /// A sealed chunk has too few intact shards on reachable nodes.
    BlockLost {
        chunk: ChunkName,
        intact: u8,
        needed: u8,
    },
    /// A member of the cluster did not respond, so its shards were not checked.
    HolderUnreachable { node: NodeId, shards: u64 },
}

impl Finding {
    /// A machine-readable name.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::EntryWithoutInode { .. } => "entry-without-inode",
            Self::KindDiffers { .. } => "kind-differs",
            Self::LinkCount { .. } => "link-count",
            Self::DirectoryNames { .. } => "directory-names",
            Self::SubdirectoryCount { .. } => "subdirectory-count",
            Self::WrongParent { .. } => "wrong-parent",
            Self::EntryCount { .. } => "entry-count",
            Self::NoFragment { .. } => "no-fragment",
            Self::Forgotten { .. } => "forgotten",
            Self::Stray { .. } => "stray",
            Self::RunsOverlap { .. } => "runs-overlap",
            Self::ChunkCount { .. } => "chunk-count",
            Self::Undecodable { .. } => "undecodable",
            Self::ChunkMissing { .. } => "chunk-missing",
            Self::ChunkDamaged { .. } => "chunk-damaged",
            Self::SnapshotDataDamaged { .. } => "snapshot-data-damaged",
            Self::ChunkUnclaimed { .. } => "chunk-unclaimed",
            Self::WrongVolume { .. } => "wrong-volume",
            Self::SnapshotDamaged { .. } => "snapshot-damaged",
            Self::ShardDamaged { .. } => "shard-damaged",
            Self::BlockLost { .. } => "block-lost",
            Self::HolderUnreachable { .. } => "holder-unreachable",
            Self::Cycle { .. } => "cycle",
        }
    }

    /// The inodes to read again in order to confirm the finding.
    #[must_use]
    pub fn subjects(&self) -> Vec<Ino> {
        match self {
            Self::EntryWithoutInode { dir, child }
            | Self::WrongVolume { dir, child }
            | Self::KindDiffers { dir, child, .. } => {
                alloc::vec![*dir, *child]
            }
            Self::WrongParent { ino, parent } => alloc::vec![*ino, *parent],
            Self::LinkCount { ino, .. }
            | Self::DirectoryNames { ino, .. }
            | Self::SubdirectoryCount { ino, .. }
            | Self::EntryCount { dir: ino, .. }
            | Self::NoFragment { dir: ino }
            | Self::Forgotten { ino }
            | Self::Stray { ino, .. }
            | Self::RunsOverlap { ino, .. }
            | Self::ChunkCount { ino, .. } => alloc::vec![*ino],
            Self::ChunkMissing { chunk }
            | Self::ChunkDamaged { chunk }
            | Self::ShardDamaged { chunk, .. }
            | Self::BlockLost { chunk, .. }
            | Self::SnapshotDataDamaged { chunk }
            | Self::ChunkUnclaimed { chunk } => alloc::vec![chunk.ino],
            Self::Cycle { dirs } => dirs.clone(),
            Self::SnapshotDamaged { .. }
            | Self::Undecodable { .. }
            | Self::HolderUnreachable { .. } => Vec::new(),
        }
    }

    /// The text for JSON. It is the same in every release, unlike that of `Display`.
    #[must_use]
    pub fn released_text(&self) -> String {
        self.text().released_text()
    }

    fn text(&self) -> FindingText {
        let debug = |value: &dyn fmt::Debug| format!("{value:?}");
        FindingText::Other(match self {
            Self::EntryWithoutInode { dir, child } => {
                format!("{child:?} is named in {dir:?} but has no inode")
            }
            Self::KindDiffers {
                dir,
                child,
                entry,
                inode,
            } => format!("{child:?} is named in {dir:?} as {entry:?} but is {inode:?}"),
            Self::LinkCount { ino, names, nlink } => {
                format!("{ino:?} has {names} names but nlink {nlink}")
            }
            Self::DirectoryNames { ino, names } => {
                format!("directory {ino:?} has {names} names")
            }
            Self::SubdirectoryCount {
                ino,
                subdirs,
                nlink,
            } => format!("directory {ino:?} has {subdirs} subdirectories but nlink {nlink}"),
            Self::WrongParent { ino, parent } => {
                format!("directory {ino:?} says it is in {parent:?}, which does not name it")
            }
            Self::EntryCount {
                dir,
                entries,
                counted,
            } => format!("directory {dir:?} has {entries} entries but counts {counted}"),
            Self::Cycle { dirs } => {
                format!("directories {dirs:?} are inside each other: no path leads to them")
            }
            Self::WrongVolume { dir, child } => {
                format!("{child:?} is named in {dir:?}, which is in another volume")
            }
            Self::SnapshotDamaged { volume, name, what } => {
                format!("snapshot {name} of volume {volume}: {what}")
            }
            Self::ShardDamaged { chunk, node } => {
                format!("the shard of {chunk:?} on {node} is missing or damaged")
            }
            Self::BlockLost {
                chunk,
                intact,
                needed,
            } => format!(
                "{chunk:?} needs {needed} shards, but reachable nodes have only {intact} intact"
            ),
            Self::HolderUnreachable { node, shards } => format!(
                "{node} is unreachable, so its {shards} shards were not checked and their blocks have less redundancy; see `polyfs status`"
            ),
            Self::NoFragment { dir } => format!("directory {dir:?} has entries but no fragment"),
            Self::Forgotten { ino } => return FindingText::Forgotten { inode: debug(ino) },
            Self::Stray { ino, what } => {
                return FindingText::Stray {
                    record: what.clone(),
                    inode: debug(ino),
                };
            }
            Self::RunsOverlap { ino, number } => {
                format!("two runs of {ino:?} hold chunk {number}")
            }
            Self::ChunkCount {
                ino,
                named,
                counted,
            } => format!("the map of {ino:?} names {named} chunks but counts {counted}"),
            Self::Undecodable { key, what } => {
                format!("the record {key:02x?} is damaged: {what}")
            }
            Self::ChunkMissing { chunk } => {
                return FindingText::ChunkMissing {
                    chunk: debug(chunk),
                };
            }
            Self::ChunkDamaged { chunk } => {
                format!("{chunk:?} can't be read: its checksums do not match")
            }
            Self::SnapshotDataDamaged { chunk } => {
                format!("{chunk:?} is unreadable in a snapshot or clone")
            }
            Self::ChunkUnclaimed { chunk } => {
                return FindingText::ChunkUnclaimed {
                    chunk: debug(chunk),
                };
            }
        })
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::SnapshotDamaged { volume, name, what } = self {
            let what = FindingText::decode(what);
            return write!(f, "snapshot {name} of volume {volume}: {what}");
        }
        self.text().fmt(f)
    }
}

//! The keys of versions: `kind + 0x40 | place | ino | escaped rest | 0 0 | era`. They sort by live key, then by era.

use alloc::vec::Vec;

use polyfs_schema::kv::{KvError, KvRead, Pair};
use polyfs_schema::records::key::OLD_KIND_OFFSET;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::snapshot::{Era, OldRecord};
use polyfs_schema::stored::Stored as _;

/// Kind, place and inode number, which every versioned key has.
const HEAD_BYTES: usize = 13;
const TERMINATOR: [u8; 2] = [0, 0];
/// The bounds of all keys of versions.
pub(super) const ALL: ([u8; 1], [u8; 1]) = ([0x50], [0x60]);

/// The kinds that snapshots include, in order.
pub(super) const KINDS: &[Kind] = &[
    Kind::Inode,
    Kind::Entry,
    Kind::Fragment,
    Kind::Xattr,
    Kind::Inline,
    Kind::Run,
    Kind::Orphan,
    Kind::Blocks,
    Kind::Base,
];

/// A decoded version.
pub(super) struct Version {
    /// The live record's key.
    pub(super) live: Vec<u8>,
    pub(super) era: Era,
    pub(super) record: OldRecord,
}

impl Version {
    pub(super) fn decode((key, value): &Pair) -> Result<Self, KvError> {
        let (live, era) =
            parse(key).ok_or_else(|| KvError::Corrupt("invalid key of an old record".into()))?;
        Ok(Self {
            live,
            era,
            record: OldRecord::from_stored(value)?,
        })
    }
}

/// Whether this is the key of a version.
#[must_use]
pub fn is_old(key: &[u8]) -> bool {
    (&ALL.0[..]..&ALL.1[..]).contains(&key)
}

pub(super) fn is_versioned(live: &[u8]) -> bool {
    // No snapshot shows tail clears, but a recovery needs them for the chunks that only snapshots read.
    let mut kinds = KINDS.iter().chain(&[Kind::TailClears]);
    kinds.any(|kind| live.first() == Some(&(*kind as u8)))
}

/// The values that a record has in snapshots, oldest first.
pub(crate) fn earlier_values(state: &dyn KvRead, live: &[u8]) -> Result<Vec<Vec<u8>>, KvError> {
    let mut values = Vec::new();
    for pair in after(state, live, Era(0), usize::MAX)? {
        values.extend(Version::decode(&pair)?.record.value.map(Vec::from));
    }
    Ok(values)
}

/// The record that a version keeps, unless it keeps its absence.
pub(crate) fn saved_record(version: &Pair) -> Result<Option<Pair>, KvError> {
    let Version { live, record, .. } = Version::decode(version)?;
    Ok(record.value.map(|value| (live, Vec::from(value))))
}

/// Translates a bound on live keys to one on their versions. Escaping zeros keeps the order when one name is a prefix of another.
pub(crate) fn bound(live: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(live.len() + 24);
    for (index, &byte) in live.iter().enumerate() {
        key.push(if index == 0 {
            byte + OLD_KIND_OFFSET
        } else {
            byte
        });
        if byte == 0 && index >= HEAD_BYTES {
            key.push(u8::MAX);
        }
    }
    key
}

fn stem(live: &[u8]) -> Vec<u8> {
    let mut key = bound(live);
    key.extend(TERMINATOR);
    key
}

pub(super) fn key_of(live: &[u8], era: Era) -> Vec<u8> {
    let mut key = stem(live);
    key.extend(era.0.to_be_bytes());
    key
}

/// The inverse of [`key_of`].
pub(super) fn parse(key: &[u8]) -> Option<(Vec<u8>, Era)> {
    let (stem, era) = key.split_last_chunk()?;
    let (head, rest) = stem
        .strip_suffix(&TERMINATOR)?
        .split_at_checked(HEAD_BYTES)?;
    let (mut live, mut rest) = (head.to_vec(), rest.iter());
    live[0] = live[0].checked_sub(OLD_KIND_OFFSET)?;
    while let Some(&byte) = rest.next() {
        live.push(byte);
        if byte == 0 {
            rest.next()?;
        }
    }
    Some((live, Era(u64::from_be_bytes(*era))))
}

/// The first `limit` versions of a record after an era.
pub(super) fn after(
    state: &dyn KvRead,
    live: &[u8],
    era: Era,
    limit: usize,
) -> Result<Vec<Pair>, KvError> {
    state.scan(
        &key_of(live, era.next()),
        &key::prefix(&stem(live)).1,
        limit,
    )
}

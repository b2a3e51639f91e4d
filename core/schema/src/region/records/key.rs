//! The keys of region state: `kind | place | ino | rest`, big endian, so that they sort by kind, then place (P4).
//!
//! Owns every key's layout, as a table:
//!
//! | kind | record | rest of the key | lives in |
//! |---|---|---|---|
//! | 0x01 | descriptor | - | every region |
//! | 0x02 | slot | session, slot | every region |
//! | 0x03 | session seen or ended | session | every region |
//! | 0x04 | session admitted to leases | session | meta |
//! | 0x05 | number counter | bucket | meta |
//! | 0x05 | how often numbers were skipped | - | meta |
//! | 0x05 | the skips that a counter includes | bucket, 0 | meta |
//! | 0x06 | last time stamped | - | meta |
//! | 0x07 | last transaction carried out as a participant | session, slot | meta |
//! | 0x08 | fences drawn and doubted | - | meta |
//! | 0x09 | last split | - | every region |
//! | 0x0a | era | volume | every region |
//! | 0x0b | counters of sealed blocks | - | data |
//! | 0x0d | state of a change log | volume | meta |
//! | 0x0e | change record; a split leaves it with the parent | volume, time | meta |
//! | 0x0f | import seal | - | meta |
//! | 0x10 | inode | place, ino | meta |
//! | 0x11 | entry | place of the name, directory, cookie | meta |
//! | 0x12 | fragment | first place of the bucket in this region, directory | meta |
//! | 0x13 | extended attribute | place, ino, name | meta |
//! | 0x14 | inline content, link target | place, ino; the number of a later record | meta |
//! | 0x15 | chunk run | place, ino, first chunk | meta |
//! | 0x16 | locks | place, ino | meta |
//! | 0x17 | orphan | place, ino | meta |
//! | 0x18 | garbage | place, ino, version, first chunk | meta |
//! | 0x19 | block bitmap | place, ino, last chunk | meta |
//! | 0x1a | directory lease | first place of the bucket | meta |
//! | 0x1b | base of a cloned file | place, ino, last chunk | meta |
//! | 0x1c | writing mark | place, ino, session | meta |
//! | 0x1d | tail clears | place, ino, chunk number | meta |
//! | 0x1e | open tail | place, ino | meta |
//! | 0x1f | courtesy log | place, ino | meta |
//! | 0x20 | intent | place, ino, rest of the guarded key | meta |
//! | 0x21 | transaction record | place, session, slot, sequence | meta |
//! | 0x30 | chunk | place, ino, chunk number, version | data |
//! | 0x31 | tombstone | place, ino, chunk number, version | data |
//! | 0x32 | old chunk | place, ino, chunk number, version, era | data |
//! | 0x33 | sealed block | place, ino, chunk number, version | data |
//! | 0x34 | lost ranges | place, ino, chunk number, version | data |
//! | 0x35 | last tail clear | place, ino, chunk number, version | data |
//! | 0x36 | tail end | place, ino, chunk number, version | data |
//! | 0x50 to 0x5f | old version of kind 0x10 to 0x1f | the rest of that key, era | meta |
//! | 0xfd | a file has no inline content | place, ino | extracts |
//! | 0xfe | held ranges | place, ino, chunk number, version | extracts |
//!
//! Kinds below 0x10 belong to the region as a whole: a split copies them to both halves. All others belong to a place.

use alloc::vec::Vec;

use crate::ids::{SessionId, VolumeId};
use crate::old_pages::OldChunk;
use crate::place::{Bucket, Cookie, Ino, Place, Places};
use crate::request::{ChunkName, SlotUse};
use crate::time::Timestamp;
use crate::txn::TxnId;

/// The first byte of a key. 0x50 to 0x5f are reserved for old versions; see [`OLD_KIND_OFFSET`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
#[expect(missing_docs, reason = "the module's table explains each")]
pub enum Kind {
    Descriptor = 0x01,
    Slot = 0x02,
    Session = 0x03,
    Admitted = 0x04,
    Counter = 0x05,
    Clock = 0x06,
    CarriedOut = 0x07,
    Fences = 0x08,
    LastSplit = 0x09,
    Era = 0x0a,
    SealCounters = 0x0b,
    LogHead = 0x0d,
    Change = 0x0e,
    ImportSeal = 0x0f,
    Inode = 0x10,
    Entry = 0x11,
    Fragment = 0x12,
    Xattr = 0x13,
    Inline = 0x14,
    Run = 0x15,
    Locks = 0x16,
    Orphan = 0x17,
    Garbage = 0x18,
    Blocks = 0x19,
    DirLease = 0x1a,
    Base = 0x1b,
    Writing = 0x1c,
    TailClears = 0x1d,
    OpenTail = 0x1e,
    Intent = 0x20,
    Txn = 0x21,
    Chunk = 0x30,
    Tombstone = 0x31,
    OldChunk = 0x32,
    Block = 0x33,
    LostRanges = 0x34,
    LastTailClear = 0x35,
    TailEnd = 0x36,
    NoInline = 0xfd,
    HeldRanges = 0xfe,
    Courtesy = 0x1f,
}

/// A key under construction.
struct Key(Vec<u8>);

impl Key {
    fn of(kind: Kind) -> Self {
        let mut bytes = Vec::with_capacity(32);
        bytes.push(kind as u8);
        Self(bytes)
    }
    fn at(kind: Kind, place: Place) -> Self {
        Self::of(kind).u32(place.0)
    }
    fn u8(mut self, value: u8) -> Self {
        self.0.push(value);
        self
    }
    fn u32(mut self, value: u32) -> Self {
        self.0.extend_from_slice(&value.to_be_bytes());
        self
    }
    fn u64(mut self, value: u64) -> Self {
        self.0.extend_from_slice(&value.to_be_bytes());
        self
    }
    fn bytes(mut self, value: &[u8]) -> Self {
        self.0.extend_from_slice(value);
        self
    }
}

/// The descriptor's key.
#[must_use]
pub fn descriptor() -> Vec<u8> {
    Key::of(Kind::Descriptor).0
}

/// A slot's record.
#[must_use]
pub fn slot(session: SessionId, slot: u8) -> Vec<u8> {
    Key::of(Kind::Slot).u64(session.0).u8(slot).0
}

/// The last transaction of a slot that this region applied as a participant.
#[must_use]
pub fn carried_out(session: SessionId, slot: u8) -> Vec<u8> {
    Key::of(Kind::CarriedOut).u64(session.0).u8(slot).0
}

/// The region's record of a session.
#[must_use]
pub fn session(session: SessionId) -> Vec<u8> {
    Key::of(Kind::Session).u64(session.0).0
}

/// The mark that a session may hold leases in this region.
#[must_use]
pub fn admitted(session: SessionId) -> Vec<u8> {
    Key::of(Kind::Admitted).u64(session.0).0
}

/// The next inode number of a bucket.
#[must_use]
pub fn counter(bucket: Bucket) -> Vec<u8> {
    Key::of(Kind::Counter).u32(bucket.0).0
}

/// How often the region has skipped inode numbers.
#[must_use]
pub fn skips() -> Vec<u8> {
    Key::of(Kind::Counter).0
}

/// How many of those skips a bucket's counter includes.
#[must_use]
pub fn counted_skips(bucket: Bucket) -> Vec<u8> {
    Key(counter(bucket)).u8(0).0
}

/// The timestamp of the last applied entry.
#[must_use]
pub fn clock() -> Vec<u8> {
    Key::of(Kind::Clock).0
}

/// The last fence issued, and which inodes are in doubt.
#[must_use]
pub fn fences() -> Vec<u8> {
    Key::of(Kind::Fences).0
}

/// The region's era of a volume.
#[must_use]
pub fn era(volume: VolumeId) -> Vec<u8> {
    Key::of(Kind::Era).u32(volume.0).0
}

/// The counters of sealed blocks.
#[must_use]
pub fn seal_counters() -> Vec<u8> {
    Key::of(Kind::SealCounters).0
}

/// The split that gave the region its epoch.
#[must_use]
pub fn last_split() -> Vec<u8> {
    Key::of(Kind::LastSplit).0
}

/// The place that a key belongs to; `None` when it belongs to its region as a whole.
#[must_use]
pub fn place_of(key: &[u8]) -> Option<Place> {
    let (kind, rest) = key.split_first()?;
    let place = rest.first_chunk().filter(|_| *kind >= Kind::Inode as u8)?;
    Some(Place(u32::from_be_bytes(*place)))
}

/// The key of a record that exists once per inode: inode, link target, locks or orphan.
#[must_use]
pub fn of_inode(kind: Kind, ino: Ino) -> Vec<u8> {
    Key::at(kind, ino.place()).u64(ino.0).0
}

/// A record of a file's inline content, counted from 0. Only the later ones have their number in the key.
#[must_use]
pub fn inline(ino: Ino, number: u8) -> Vec<u8> {
    let first = Key::at(Kind::Inline, ino.place()).u64(ino.0);
    if number == 0 { first } else { first.u8(number) }.0
}

/// Whether this is the key of an [`inline`] record other than a file's first.
#[must_use]
pub fn is_later_inline(key: &[u8]) -> bool {
    key.first() == Some(&(Kind::Inline as u8)) && key.len() == inline(Ino(0), 1).len()
}

/// A bucket's directory lease.
#[must_use]
pub fn dir_lease(bucket: Bucket) -> Vec<u8> {
    Key::at(Kind::DirLease, Place::new(bucket, 0)).0
}

/// The state of a volume's change log, or the prefix of its records.
#[must_use]
pub fn change_log(kind: Kind, volume: VolumeId) -> Vec<u8> {
    Key::of(kind).u32(volume.0).0
}

/// A change record. A region's clock is never negative.
#[must_use]
pub fn change(volume: VolumeId, time: Timestamp) -> Vec<u8> {
    Key::of(Kind::Change)
        .u32(volume.0)
        .u64(time.seconds.cast_unsigned())
        .u32(time.nanos)
        .0
}

/// The time in a change record's key; `None` when the key is too short.
#[must_use]
pub fn time_of_change(key: &[u8]) -> Option<Timestamp> {
    Some(Timestamp {
        seconds: number(key, 0)?.cast_signed(),
        nanos: u32::from_be_bytes(*key.last_chunk()?),
    })
}

/// A writing mark.
#[must_use]
pub fn writing(ino: Ino, session: SessionId) -> Vec<u8> {
    Key::at(Kind::Writing, ino.place())
        .u64(ino.0)
        .u64(session.0)
        .0
}

/// A directory entry.
#[must_use]
pub fn entry(dir: Ino, cookie: Cookie) -> Vec<u8> {
    Key::at(Kind::Entry, cookie.place(dir))
        .u64(dir.0)
        .u64(cookie.0)
        .0
}

/// A directory's fragment in a region that holds `places`.
///
/// # Panics
/// When the region holds nothing of the directory's bucket.
#[must_use]
pub fn fragment(dir: Ino, places: Places) -> Vec<u8> {
    let here = places
        .overlap(dir.bucket().places())
        .expect("a fragment lies in its region");
    Key::at(Kind::Fragment, Place(here.start)).u64(dir.0).0
}

/// An extended attribute.
#[must_use]
pub fn xattr(ino: Ino, name: &[u8]) -> Vec<u8> {
    Key::at(Kind::Xattr, ino.place()).u64(ino.0).bytes(name).0
}

/// A run of the chunk map.
#[must_use]
pub fn run(ino: Ino, first: u64) -> Vec<u8> {
    Key::at(Kind::Run, ino.place()).u64(ino.0).u64(first).0
}

/// The block bitmap of a run of chunks.
#[must_use]
pub fn blocks(ino: Ino, last: u64) -> Vec<u8> {
    Key::at(Kind::Blocks, ino.place()).u64(ino.0).u64(last).0
}

/// The origin of a run of borrowed chunks.
#[must_use]
pub fn base(ino: Ino, last: u64) -> Vec<u8> {
    Key::at(Kind::Base, ino.place()).u64(ino.0).u64(last).0
}

/// The clones that accept no more imports.
#[must_use]
pub fn import_seal() -> Vec<u8> {
    Key::of(Kind::ImportSeal).0
}

/// A run of freed chunk names.
#[must_use]
pub fn garbage(ino: Ino, version: u64, first: u64) -> Vec<u8> {
    Key::at(Kind::Garbage, ino.place())
        .u64(ino.0)
        .u64(version)
        .u64(first)
        .0
}

/// The intent on a guarded key that belongs to a place: kind and place first, so that it splits with its key.
///
/// # Panics
/// When the guarded key belongs to no place.
#[must_use]
pub fn intent(guarded: &[u8]) -> Vec<u8> {
    assert!(
        guarded.len() >= 5 && guarded[0] >= 0x10,
        "an intent guards a key of a place"
    );
    Key::of(Kind::Intent).bytes(&guarded[1..]).u8(guarded[0]).0
}

/// A coordinator's record.
#[must_use]
pub fn txn(txn: &TxnId) -> Vec<u8> {
    let SlotUse { slot, sequence } = txn.slot;
    Key::at(Kind::Txn, txn.place)
        .u64(txn.session.0)
        .u8(slot)
        .u64(sequence)
        .0
}

/// The key of a record that exists once per chunk.
#[must_use]
pub fn chunk(kind: Kind, name: &ChunkName) -> Vec<u8> {
    Key::at(kind, name.place())
        .u64(name.ino.0)
        .u64(name.number)
        .u64(name.version)
        .0
}

/// A metadata region's list of the truncated tails that were cleared in one chunk of a file.
#[must_use]
pub fn tail_clears(ino: Ino, number: u64) -> Vec<u8> {
    Key::at(Kind::TailClears, ino.place())
        .u64(ino.0)
        .u64(number)
        .0
}

/// The serial of the last tail clear that a data region has applied to a chunk.
#[must_use]
pub fn last_tail_clear(name: &ChunkName) -> Vec<u8> {
    chunk(Kind::LastTailClear, name)
}

/// A metadata region's record that a file's tail is open.
#[must_use]
pub fn open_tail(ino: Ino) -> Vec<u8> {
    of_inode(Kind::OpenTail, ino)
}

/// A data region's record of where the appends to a chunk end.
#[must_use]
pub fn tail_end(name: &ChunkName) -> Vec<u8> {
    chunk(Kind::TailEnd, name)
}

/// The record and the page map of a chunk's old version.
#[must_use]
pub fn old_chunk(old: &OldChunk) -> Vec<u8> {
    Key(chunk(Kind::OldChunk, &old.chunk)).u64(old.era.0).0
}

/// The name in the key of a chunk, tombstone or old chunk; `None` when the key is too short.
#[must_use]
pub fn chunk_name(key: &[u8]) -> Option<ChunkName> {
    Some(ChunkName {
        ino: Ino(number(key, 0)?),
        number: number(key, 1)?,
        version: number(key, 2)?,
    })
}

/// The half-open range of all keys that begin with `prefix`.
#[must_use]
pub fn prefix(prefix: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return (prefix.to_vec(), end);
        }
    }
    (prefix.to_vec(), alloc::vec![u8::MAX; 64])
}

/// The half-open key range of all records of `kind` in these places.
#[must_use]
pub fn kind_in(kind: Kind, places: Places) -> (Vec<u8>, Vec<u8>) {
    (
        Key::of(kind).u32(places.start).0,
        Key::of(kind).u32(places.end).0,
    )
}

/// The half-open range of all keys of `kind`.
#[must_use]
pub fn all_of(kind: Kind) -> (Vec<u8>, Vec<u8>) {
    prefix(&[kind as u8])
}

/// The cookie in a directory entry's key; `None` for any other key.
#[must_use]
pub fn cookie_of_entry(key: &[u8]) -> Option<Cookie> {
    let bytes = key.get(13..21)?;
    (key[0] == Kind::Entry as u8 && key.len() == 21).then(|| {
        Cookie(u64::from_be_bytes(
            bytes.try_into().expect("eight bytes were taken"),
        ))
    })
}

/// The `index`-th big-endian number after kind and place of a key; `None` when the key is too short.
#[must_use]
pub fn number(key: &[u8], index: usize) -> Option<u64> {
    let bytes = key.get(5 + index * 8..13 + index * 8)?;
    Some(u64::from_be_bytes(
        bytes.try_into().expect("eight bytes were taken"),
    ))
}

/// Added to the first byte of a record's key to form the keys of its old versions.
pub const OLD_KIND_OFFSET: u8 = 0x40;

/// Whether this is the key of a version of a record of `kind`.
#[must_use]
pub fn is_old_of(key: &[u8], kind: Kind) -> bool {
    key.first() == Some(&(kind as u8 + OLD_KIND_OFFSET))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kinds_of_level_8_have_their_stored_bytes() {
        let (ino, number, version) = (Ino(7), 8, 9);
        let name = &ChunkName {
            ino,
            number,
            version,
        };
        let of_chunk = chunk(Kind::Chunk, name);
        for (key, first, same_layout) in [
            (tail_clears(ino, number), 0x1d, &run(ino, number)),
            (open_tail(ino), 0x1e, &of_inode(Kind::Inode, ino)),
            (chunk(Kind::LostRanges, name), 0x34, &of_chunk),
            (last_tail_clear(name), 0x35, &of_chunk),
            (tail_end(name), 0x36, &of_chunk),
        ] {
            assert_eq!((key[0], &key[1..]), (first, &same_layout[1..]));
        }
    }
}

//! The released enum of key kinds, which is exhaustive and so cannot grow, and the functions that take it.

use alloc::vec::Vec;

use crate::ids::VolumeId;
use crate::place::{Ino, Places};
use crate::records::key as current;
use crate::request::ChunkName;

macro_rules! released_kinds {
    ($($name:ident = $byte:literal,)+) => {
        /// The first byte of a key, for the kinds up to feature level 7.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        #[expect(missing_docs, reason = "the table in `records::key` explains each")]
        pub enum Kind {
            $($name = $byte,)+
        }

        impl From<Kind> for current::Kind {
            fn from(kind: Kind) -> Self {
                match kind {
                    $(Kind::$name => Self::$name,)+
                }
            }
        }

        $(const _: () = assert!(current::Kind::$name as u8 == $byte);)+
    };
}

released_kinds! {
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
    Intent = 0x20,
    Txn = 0x21,
    Chunk = 0x30,
    Tombstone = 0x31,
    OldChunk = 0x32,
    Block = 0x33,
}

/// The first byte of [`super::tail_clears`].
pub const TAIL_CLEARS_KIND: u8 = current::Kind::TailClears as u8;
/// The first byte of [`super::open_tail`].
pub const OPEN_TAIL_KIND: u8 = current::Kind::OpenTail as u8;
/// The first byte of [`super::tail_end`].
pub const TAIL_END_KIND: u8 = current::Kind::TailEnd as u8;

/// The key of a record that exists once per inode.
#[must_use]
pub fn of_inode(kind: Kind, ino: Ino) -> Vec<u8> {
    current::of_inode(kind.into(), ino)
}

/// The state of a volume's change log, or the prefix of its records.
#[must_use]
pub fn change_log(kind: Kind, volume: VolumeId) -> Vec<u8> {
    current::change_log(kind.into(), volume)
}

/// A chunk's record, or its tombstone.
#[must_use]
pub fn chunk(kind: Kind, name: &ChunkName) -> Vec<u8> {
    current::chunk(kind.into(), name)
}

/// The half-open key range of all records of `kind` in these places.
#[must_use]
pub fn kind_in(kind: Kind, places: Places) -> (Vec<u8>, Vec<u8>) {
    current::kind_in(kind.into(), places)
}

/// The half-open range of all keys of `kind`.
#[must_use]
pub fn all_of(kind: Kind) -> (Vec<u8>, Vec<u8>) {
    current::all_of(kind.into())
}

/// Whether this is the key of a version of a record of `kind`.
#[must_use]
pub fn is_old_of(key: &[u8], kind: Kind) -> bool {
    current::is_old_of(key, kind.into())
}

//! The records of region state that are private to the modules that own them, for the table of all decoders.

use alloc::vec::Vec;

use super::{data, entry, fences, garbage, inode, intent, lock, runs, session, slot};
use crate::decoders::Decoder;
use crate::ids::SessionId;
use crate::time::Timestamp;

/// Beside those that anybody can name: [`crate::decoders`].
pub(crate) const RECORDS: &[Decoder] = &[
    Decoder::of::<inode::Inode>("inode"),
    Decoder::of::<entry::Entry>("entry"),
    Decoder::of::<entry::Fragment>("fragment"),
    Decoder::of::<fences::Record>("fences"),
    Decoder::of::<intent::Intent>("intent"),
    Decoder::of::<lock::Record>("locks"),
    Decoder::of::<slot::Record>("slot"),
    Decoder::of::<session::Life>("session"),
    Decoder::of::<runs::RunRecord>("run"),
    Decoder::of::<garbage::Record>("garbage"),
    Decoder::of::<data::Chunk>("chunk"),
    Decoder::of::<Vec<SessionId>>("orphan"),
    Decoder::of::<Timestamp>("clock or tombstone"),
];

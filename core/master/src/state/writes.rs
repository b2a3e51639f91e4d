//! The stored form of the master's state: one key for each piece.

use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::codec;
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::stored::Stored as _;

use super::{MasterState, Piece};

/// Pieces by their stored keys.
pub(super) type KeyedPieces = SortedMap<Vec<u8>, Piece>;

/// Changes to the stored state: keys with their new pieces, or with `None` if they are deleted.
#[derive(Debug, Default)]
pub struct Writes(Vec<(Vec<u8>, Option<Piece>)>);

impl Writes {
    /// The writes that put a whole state into an empty store.
    #[must_use]
    pub fn of_whole(state: &MasterState) -> Self {
        let pieces = keyed(state.pieces()).into_iter();
        Self(pieces.map(|(key, piece)| (key, Some(piece))).collect())
    }

    /// Adds the difference between two versions of some pieces.
    pub(super) fn add_difference(&mut self, before: &KeyedPieces, after: &KeyedPieces) {
        let deleted = before.keys().filter(|key| !after.contains_key(*key));
        self.0.extend(deleted.map(|key| (key.clone(), None)));
        for (key, piece) in after {
            if before.get(key) != Some(piece) {
                self.0.push((key.clone(), Some(piece.clone())));
            }
        }
    }

    /// Encodes and stores the changes.
    ///
    /// # Errors
    /// As [`KvError`].
    pub fn store(&self, kv: &mut dyn Kv) -> Result<(), KvError> {
        self.0.iter().try_for_each(|(key, piece)| match piece {
            Some(piece) => kv.put(key, &piece.to_stored()),
            None => kv.delete(key),
        })
    }
}

pub(super) fn keyed(pieces: impl Iterator<Item = Piece>) -> KeyedPieces {
    pieces.map(|piece| (key(&piece), piece)).collect()
}

fn key(piece: &Piece) -> Vec<u8> {
    let (kind, id): (u8, Vec<u8>) = match piece {
        Piece::Header(_) => (0x01, Vec::new()),
        Piece::Node(id, _) => (0x02, id.0.to_be_bytes().to_vec()),
        Piece::Group(id, _) => (0x03, id.0.to_be_bytes().to_vec()),
        Piece::Volume(name, _) => (0x04, name.as_bytes().to_vec()),
        Piece::VolumeRecord(id, _) => (0x0f, id.0.to_be_bytes().to_vec()),
        Piece::VolumeSettings(id, _) => (0x11, id.0.to_be_bytes().to_vec()),
        Piece::Snapshots(id, _) => (0x18, id.0.to_be_bytes().to_vec()),
        Piece::Schedule(id, _) => (0x1d, id.0.to_be_bytes().to_vec()),
        Piece::SnapshotLimit(id, _) => (0x3c, id.0.to_be_bytes().to_vec()),
        Piece::ErasurePolicies(_) => (0x1e, Vec::new()),
        Piece::CopyProgress(id, _) => (0x4d, id.0.to_be_bytes().to_vec()),
        Piece::Pool(id, _) => (0x57, id.0.to_be_bytes().to_vec()),
        Piece::Clone(id, _) => (0x1c, id.0.to_be_bytes().to_vec()),
        Piece::Session(id, _) => (0x05, id.0.to_be_bytes().to_vec()),
        Piece::Patient(id) => (0x3d, id.0.to_be_bytes().to_vec()),
        Piece::Occupant(id, _) => (0x7a, id.0.to_be_bytes().to_vec()),
        Piece::Setting(name, _) => (0x06, name.as_bytes().to_vec()),
        Piece::Token(key, _) => (0x10, key.0.to_vec()),
        Piece::Move(id, _) => (0x07, id.0.to_be_bytes().to_vec()),
        Piece::Mirror(key, _) => (0x19, codec::encode(key)),
        Piece::Absences(id, _) => (0x2a, id.0.to_be_bytes().to_vec()),
        Piece::WriterEpoch(id, _) => (0x2c, id.0.to_be_bytes().to_vec()),
        Piece::Host(key, _) => (0x30, codec::encode(key)),
        Piece::Backup(key, _) => (0x38, codec::encode(key)),
        Piece::Tags(id, _) => (0x5a, id.0.to_be_bytes().to_vec()),
        Piece::Claim(id, _) => (0x5c, id.0.to_be_bytes().to_vec()),
        Piece::Declaration(id, _) => (0x5d, id.0.to_be_bytes().to_vec()),
        Piece::LastUse(id, _) => (0x60, id.0.to_be_bytes().to_vec()),
        Piece::WriteLosses(id, _) => (0x5e, id.0.to_be_bytes().to_vec()),
        Piece::CopyOnly(id) => (0x5f, id.0.to_be_bytes().to_vec()),
        Piece::Witness(id) => (0x6b, id.0.to_be_bytes().to_vec()),
        Piece::MountClaims(id, _) => (0x70, id.0.to_be_bytes().to_vec()),
        Piece::Services(id, _) => (0x71, id.as_bytes().to_vec()),
        Piece::Webhook(_) => (0x7e, Vec::new()),
        Piece::Dead(id) => (0x08, id.0.to_be_bytes().to_vec()),
        Piece::Removed(id, _) => (0x09, id.0.to_be_bytes().to_vec()),
        Piece::Event(number, _) => (0x0a, number.to_be_bytes().to_vec()),
        Piece::Level(_) => (0x0b, Vec::new()),
    };
    [vec![kind], id].concat()
}

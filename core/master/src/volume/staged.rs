//! The temporary names of the volumes that an import, a restore or a copy is filling.

use polyfs_schema::volume::VolumeRecord;

/// Separates the stem of the final name from a nonce of 16 hexadecimal digits.
pub const INFIX: &str = ".importing-";

/// The stem of the name that a staged volume is meant to get.
#[must_use]
pub fn staged_for(record: &VolumeRecord) -> Option<&str> {
    let (stem, nonce) = record.name.rsplit_once(INFIX)?;
    let is_nonce = nonce.len() == 16 && nonce.bytes().all(|digit| digit.is_ascii_hexdigit());
    (is_nonce && record.phase.is_live()).then_some(stem)
}

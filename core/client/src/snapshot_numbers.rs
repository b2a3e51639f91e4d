//! The inode numbers in `.snapshots`.
//!
//! A file has the same number in its volume and in every snapshot, but the kernel and programs must tell them apart. So a
//! mount scrambles it with the snapshot's era, and sets bit 63, which no real inode has.

use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::Era;

const TAG: u64 = 1 << 63;
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
/// The inverse of [`MULTIPLIER`] modulo 2^64.
const INVERSE: u64 = 0xf1de_83e1_9937_733d;

/// `.snapshots` itself.
pub const DIRECTORY: Ino = Ino(TAG);

/// Whether this is `.snapshots` or an inode below it.
#[must_use]
pub const fn is_virtual(ino: Ino) -> bool {
    ino.0 & TAG != 0
}

/// Turns a real number into the one that it has in a snapshot, and back.
#[must_use]
pub const fn translate(era: Era, ino: Ino) -> Ino {
    Ino(ino.0 ^ (era.0.wrapping_mul(MULTIPLIER) | TAG))
}

/// The snapshot in which `real` has the number `translated`.
#[must_use]
pub const fn era_of(translated: Ino, real: Ino) -> Era {
    Era((translated.0 ^ real.0).wrapping_mul(INVERSE) & !TAG)
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use polyfs_schema::place::Place;

    use super::*;

    #[test]
    fn numbers_are_distinct_and_reversible() {
        let mut seen = BTreeSet::from([DIRECTORY]);
        for era in (0..200).chain([1 << 32, TAG - 1]).map(Era) {
            for index in 0..200 {
                let real = Ino::new(Place(index % 10), 1 + index / 10);
                let translated = translate(era, real);
                assert!(is_virtual(translated) && !is_virtual(real));
                assert!(seen.insert(translated));
                assert_eq!(translate(era, translated), real);
                assert_eq!(era_of(translated, real), era);
            }
        }
    }
}

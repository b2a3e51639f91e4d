//! How a volume's ID appears in the names of its chunks and in the number of its root.
//!
//! In `default`, a chunk's version is the file's change number. In other volumes it is
//! `1 | volume (23 bits) | change number (40 bits)`, so a data region can tell the volume from the name alone.

use crate::ids::VolumeId;
use crate::place::{Bucket, Ino, Place};
use crate::request::{ChunkName, Run};

const TAGGED: u64 = 1 << 63;
const CHANGE_BITS: u32 = 40;
const CHANGE_MASK: u64 = (1 << CHANGE_BITS) - 1;
/// The change number in the chunks that a file has had since it was cloned.
pub const BORROWED_CHANGE: u64 = 0;
/// Odd, so multiplication permutes the buckets; near 2^23 over the golden ratio, so consecutive IDs spread evenly.
const ROOT_STRIDE: u32 = 5_184_445;

impl VolumeId {
    /// The first volume. It is named `default` until a restore replaces it.
    pub const DEFAULT: Self = Self(1);
    /// The highest ID. IDs are never reused.
    pub const MAX: Self = Self((1 << 23) - 1);

    /// The volume's root directory. Later volumes use number 0, which regions never allocate, so it needs no reservation.
    #[must_use]
    pub const fn root(self) -> Ino {
        if self.0 == Self::DEFAULT.0 {
            return Ino::new(Place::new(Bucket(1), 0), 1);
        }
        let bucket = Bucket(self.0.wrapping_mul(ROOT_STRIDE) & Self::MAX.0);
        Ino::new(Place::new(bucket, 0), 0)
    }
}

impl Run {
    /// Whether its content is still that of its [`Base`](super::Base) in a snapshot.
    #[must_use]
    pub const fn is_borrowed(&self) -> bool {
        !self.written
            && self.version & TAGGED != 0
            && change_number(self.version) == BORROWED_CHANGE
    }
}

impl ChunkName {
    /// The volume that the chunk belongs to.
    #[must_use]
    pub const fn volume(&self) -> VolumeId {
        match self.version & TAGGED {
            0 => VolumeId::DEFAULT,
            _ => VolumeId((self.version >> CHANGE_BITS) as u32 & VolumeId::MAX.0),
        }
    }
}

/// The version of the chunks that a file allocates at a change number.
pub fn chunk_version(volume: VolumeId, change: u64) -> u64 {
    if volume == VolumeId::DEFAULT {
        return change;
    }
    TAGGED | u64::from(volume.0) << CHANGE_BITS | change & CHANGE_MASK
}

/// The chunk that is reserved for a new file. An allocation is itself a change, so it never has change number 1.
pub fn reserved_run(volume: VolumeId) -> Run {
    Run {
        first: 0,
        count: 1,
        version: chunk_version(volume, 1),
        written: false,
    }
}

/// The change number in a chunk's version.
pub const fn change_number(version: u64) -> u64 {
    match version & TAGGED {
        0 => version,
        _ => version & CHANGE_MASK,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_name_holds_its_volume() {
        assert_eq!(chunk_version(VolumeId::DEFAULT, 1 << 50), 1 << 50);
        for volume in [VolumeId::DEFAULT, VolumeId(2), VolumeId::MAX] {
            for change in [1, CHANGE_MASK, CHANGE_MASK + 2] {
                let chunk = ChunkName {
                    ino: Ino(7),
                    version: chunk_version(volume, change),
                    number: 0,
                };
                assert_eq!(chunk.volume(), volume);
            }
            assert_eq!(change_number(chunk_version(volume, 9)), 9);
        }
    }
}

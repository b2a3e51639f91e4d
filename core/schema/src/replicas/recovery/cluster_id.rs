//! How the ID of a recovered cluster derives from that of its predecessor.

use crate::ids::ClusterId;

/// A cluster ID is recognised as superseded across this many recoveries.
const GENERATIONS_MAX: u128 = 1024;
const LOW_32: u128 = 0xffff_ffff;

/// The ID of a recovered cluster: the same upper 64 bits, the next generation in the following 32, then 32 bits that
/// distinguish recoveries from different survivors.
#[must_use]
pub fn successor(old: ClusterId, digest: u64) -> ClusterId {
    let generation = ((old.0 >> 32) + 1) & LOW_32;
    ClusterId((old.0 >> 64 << 64) | (generation << 32) | (u128::from(digest) & LOW_32))
}

/// Whether `new` was recovered from `old`, whose members must then stop.
#[must_use]
pub fn supersedes(new: ClusterId, old: ClusterId) -> bool {
    let generations = (new.0 >> 32).wrapping_sub(old.0 >> 32) & LOW_32;
    is_related(new, old) && (1..=GENERATIONS_MAX).contains(&generations)
}

/// Whether two IDs descend from the same bootstrap.
#[must_use]
pub const fn is_related(one: ClusterId, other: ClusterId) -> bool {
    one.0 >> 64 == other.0 >> 64
}

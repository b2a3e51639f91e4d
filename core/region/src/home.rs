//! Places a new directory in the region of its entry, so that mkdir is one log entry (P4).

use core::hash::Hasher as _;

use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::{Bucket, Ino, Place, Places, Salt};
use polyfs_schema::time::Timestamp;
use siphasher::sip::SipHasher13;

use super::plan::Named;
use crate::numbers;

/// The inode number and salt of a directory created at `time`. Buckets are spread over the whole region, so that a split
/// can separate directories. `None` if the region has no whole bucket, or the chosen one has no number left.
pub(super) fn choose(
    state: &dyn KvRead,
    places: Places,
    at: Named<'_>,
    time: Timestamp,
) -> Result<Option<(Ino, Salt)>, KvError> {
    let buckets = places.whole_buckets();
    if buckets.is_empty() {
        return Ok(None);
    }
    let mut hasher = SipHasher13::new_with_keys(at.salt.0, at.dir.0);
    hasher.write(&time.seconds.to_le_bytes());
    hasher.write(&time.nanos.to_le_bytes());
    hasher.write(at.name);
    let offset = hasher.finish() % u64::from(buckets.end - buckets.start);
    let bucket = Bucket(buckets.start + u32::try_from(offset).expect("below a u32"));
    // The inode number is public, and must not reveal the salt.
    hasher.write(b"/salt");
    let ino = numbers::next(state, Place::new(bucket, 0))?;
    Ok(ino.map(|ino| (ino, Salt(hasher.finish()))))
}

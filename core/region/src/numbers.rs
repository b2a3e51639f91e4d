//! Inode numbers, which are counted per bucket and never reused (P4).
//!
//! An early reply gives out a number before its entry is committed. So each new leader first *skips* [`SKIPPED`] numbers in
//! every bucket, and only a resent create can have one of those (P24). A counter takes the skips in when it next moves.

use alloc::string::ToString as _;

use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::{Bucket, Ino, Place};
use polyfs_schema::planted;
use polyfs_schema::records::key;

use super::record;

/// How far early replies may run ahead of a bucket's committed counter.
pub(super) const SKIPPED: u32 = 256;

/// The next inode number at a place. `None` if the bucket has none left, which callers must check first: failing to claim
/// one would stop every replica.
pub(super) fn next(state: &dyn KvRead, place: Place) -> Result<Option<Ino>, KvError> {
    let next = counter(state, place.bucket())?;
    Ok((next < u32::MAX).then(|| Ino::new(place, next)))
}

/// Marks the numbers up to that of `ino` as used in its bucket.
pub(super) fn claim(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    if planted!("number_given_twice") {
        return Ok(());
    }
    let next = ino.number().checked_add(1);
    let next =
        next.ok_or_else(|| KvError::Failed("a bucket has run out of inode numbers".to_string()))?;
    if counter(state, ino.bucket())? < next {
        set_counter(state, ino.bucket(), next)
    } else if is_skipped(state, ino)? {
        // The later numbers stay skipped, for the resends that follow.
        record::write(state, &key::counter(ino.bucket()), &next)
    } else {
        Ok(())
    }
}

/// The bucket's next number.
pub(super) fn counter(state: &dyn KvRead, bucket: Bucket) -> Result<u32, KvError> {
    let pending = match skips(state)? {
        0 => 0,
        all => all.saturating_sub(counted_skips(state, bucket)?),
    };
    Ok(unused_from(state, bucket)?.saturating_add(pending.saturating_mul(SKIPPED)))
}

pub(super) fn set_counter(state: &mut dyn Kv, bucket: Bucket, next: u32) -> Result<(), KvError> {
    let all = skips(state)?;
    if all > 0 && all != counted_skips(state, bucket)? {
        record::write(state, &key::counted_skips(bucket), &all)?;
    }
    record::write(state, &key::counter(bucket), &next)
}

/// Whether the number was skipped, and neither it nor a later one has been used.
pub(super) fn is_skipped(state: &dyn KvRead, ino: Ino) -> Result<bool, KvError> {
    let bucket = ino.bucket();
    Ok((unused_from(state, bucket)?..counter(state, bucket)?).contains(&ino.number()))
}

pub(super) fn skip(state: &mut dyn Kv) -> Result<(), KvError> {
    let all = skips(state)?.saturating_add(1);
    record::write(state, &key::skips(), &all)
}

/// How often the region has skipped numbers.
pub(super) fn skips(state: &dyn KvRead) -> Result<u32, KvError> {
    Ok(record::read(state, "skips", &key::skips())?.unwrap_or(0))
}

fn counted_skips(state: &dyn KvRead, bucket: Bucket) -> Result<u32, KvError> {
    Ok(record::read(state, "counted skips", &key::counted_skips(bucket))?.unwrap_or(0))
}

fn unused_from(state: &dyn KvRead, bucket: Bucket) -> Result<u32, KvError> {
    Ok(record::read(state, "counter", &key::counter(bucket))?.unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mem::MemKv;

    const PLACE: Place = Place::new(Bucket(5), 1);

    #[test]
    fn an_exhausted_bucket_is_reported_before_a_claim_fails() {
        let mut state = MemKv::default();
        claim(&mut state, Ino::new(PLACE, u32::MAX - 2)).expect("memory");
        let last = next(&state, PLACE).expect("memory");
        let last = last.expect("one is left");
        claim(&mut state, last).expect("it may be claimed");
        assert_eq!(next(&state, PLACE).expect("memory"), None);
        skip(&mut state).expect("memory");
        assert_eq!(next(&state, PLACE).expect("memory"), None);
    }

    #[test]
    fn a_skipped_number_can_be_claimed_once_and_only_before_the_counter_moves() {
        let mut state = MemKv::default();
        let ino = |number| Ino::new(PLACE, number);
        let skipped = |state: &MemKv| [9, 10, 11, 12].map(|it| is_skipped(state, ino(it)).unwrap());
        claim(&mut state, ino(9)).unwrap();
        assert_eq!(skipped(&state), [false; 4]);
        skip(&mut state).unwrap();
        skip(&mut state).unwrap();
        assert_eq!(next(&state, PLACE), Ok(Some(ino(10 + 2 * SKIPPED))));
        assert_eq!(skipped(&state), [false, true, true, true]);
        claim(&mut state, ino(11)).unwrap();
        assert_eq!(skipped(&state), [false, false, false, true]);
        let fresh = next(&state, PLACE).unwrap().unwrap();
        claim(&mut state, fresh).unwrap();
        assert_eq!(skipped(&state), [false; 4]);
        assert_eq!(counter(&state, PLACE.bucket()), Ok(fresh.number() + 1));
    }
}

//! Applies the log entry that splits a region (P5).
//!
//! No data moves: the records of a place stay where they are, and belong to the new region from then on. Region-wide
//! records are copied, and a directory whose bucket is divided gets a fragment on each side (P4). The driver checks that
//! the Raft members are those that the entry names.

use alloc::vec::Vec;

use polyfs_schema::command::{Descriptor, RegionRecord};
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::place::{Bucket, Place, Places};
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
pub use polyfs_schema::split::{Birth, Seat, Split};
use polyfs_schema::stored::Stored;

use super::offline::Patch;
use super::record;
use super::{dir_lease, entry, intent};

/// A new region that a split creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChildRegion {
    /// The IDs of its group and replicas.
    pub birth: Birth,
    /// Its range. The records of these places are not moved.
    pub places: Places,
    /// Its records that belong to no place.
    pub records: Vec<Pair>,
}

/// The result of an applied split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pieces {
    /// The parent's remaining range. Its driver hides the records of other places from now on.
    pub kept: Places,
    /// The new regions.
    pub born: Vec<ChildRegion>,
}

/// The split that gave the region its epoch, if the region was the parent. The master learns of the split from here.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn last(state: &dyn KvRead) -> Result<Option<Split>, KvError> {
    record::read(state, "split", &key::last_split())
}

/// Applies a split. Returns `None` without a change if it is from another epoch, does not fit the region's range, or must
/// wait for a transaction. It also waits for directory leases, which it marks.
///
/// # Errors
/// Only if the state cannot be read or written. The replica must then stop.
pub fn apply(state: &mut dyn Kv, split: &Split) -> Result<Option<Pieces>, KvError> {
    let before = record::descriptor(state)?;
    let pieces = split.pieces(before.places);
    let Some((kept, children)) = pieces.filter(|_| split.epoch == before.epoch) else {
        return Ok(None);
    };
    if dir_lease::delay_split(state, split.cuts.iter().map(|(at, _)| *at))? {
        return Ok(None);
    }
    for (at, _) in split.cuts.iter().filter(|(at, _)| at.cuts_bucket()) {
        if intent::spans_bucket(state, before.places, at.bucket())? {
            return Ok(None);
        }
    }
    let epoch = match planted!("split_keeps_epoch") {
        true => before.epoch,
        false => split.next_epoch(),
    };
    let level = record::level(state)?;
    let describe = |places| {
        let descriptor = Descriptor {
            space: before.space,
            places,
            epoch,
        };
        RegionRecord { level, descriptor }.to_stored()
    };
    let change_logs = super::feed::log::split(state, split)?;
    let mut born = Vec::with_capacity(children.len());
    // From right to left, so that each split point takes its entries from what remains.
    for (places, birth) in children.into_iter().rev() {
        let (start, end) = (before.places.start, places.end);
        entry::split_fragments(state, Places { start, end }, Place(places.start))?;
        super::snapshot::old_records::split_fragments(
            state,
            Places { start, end },
            Place(places.start),
        )?;
        if planted!("split_loses_key") {
            let (from, to) = key::kind_in(Kind::Entry, places);
            for (key, _) in state.scan(&from, &to, 1)? {
                state.delete(&key)?;
            }
        }
        let mut records = alloc::vec![(key::descriptor(), describe(places))];
        records.extend(inherited(state, places)?);
        records.extend_from_slice(&change_logs);
        born.push(ChildRegion {
            birth: birth.clone(),
            places,
            records,
        });
    }
    born.reverse();
    let given = Places {
        start: kept.end,
        ..before.places
    };
    for (key, _) in counters(state, given.whole_buckets().start, given)? {
        state.delete(&key)?;
    }
    state.put(&key::descriptor(), &describe(kept))?;
    record::write(state, &key::last_split(), split)?;
    Ok(Some(Pieces { kept, born }))
}

/// Divides the state of a replica that has missed a split, without changing it. `pieces` are adjacent, in order, and reach
/// the end of its range. Returns for each the records that make it readable as a region of the same epoch.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn detach(state: &dyn KvRead, pieces: &[Places]) -> Result<Vec<Vec<Pair>>, KvError> {
    let (whole, level) = (record::descriptor(state)?, record::level(state)?);
    let (start, mut divided) = (whole.places.start, Patch::new(state));
    for piece in pieces.iter().rev().filter(|it| it.start > start) {
        let (rest, at) = (Places { start, ..*piece }, Place(piece.start));
        entry::split_fragments(&mut divided, rest, at)?;
        super::snapshot::old_records::split_fragments(&mut divided, rest, at)?;
    }
    let (fragments, mut all) = (divided.into_edits(), Vec::new());
    for &places in pieces {
        let descriptor = Descriptor { places, ..whole };
        let mut records = inherited(state, places)?;
        let region = RegionRecord { level, descriptor };
        records.push((key::descriptor(), region.to_stored()));
        for (key, value) in &fragments {
            if key::place_of(key).is_some_and(|it| places.contains(it)) {
                records.extend(value.clone().map(|value| (key.clone(), value)));
            }
        }
        all.push(records);
    }
    Ok(all)
}

/// The region-wide records that a new region for these places inherits.
fn inherited(state: &dyn KvRead, places: Places) -> Result<Vec<Pair>, KvError> {
    let mut records = counters(state, Place(places.start).bucket().0, places)?;
    records.extend(state.get(&key::skips())?.map(|it| (key::skips(), it)));
    for kind in [
        Kind::Slot,
        Kind::Session,
        Kind::Admitted,
        Kind::Clock,
        Kind::CarriedOut,
        Kind::ImportSeal,
        Kind::Fences,
        Kind::Era,
        Kind::SealCounters,
    ] {
        let forgotten = kind == Kind::Slot && planted!("split_forgets_slots")
            || kind == Kind::Admitted && planted!("split_forgets_lease_holders");
        if !forgotten {
            let (from, to) = key::all_of(kind);
            records.extend(state.scan(&from, &to, usize::MAX)?);
        }
    }
    Ok(records)
}

/// The counters from the bucket `first` to the last one that has cells in `places`.
fn counters(state: &dyn KvRead, first: u32, places: Places) -> Result<Vec<Pair>, KvError> {
    let beyond = Place(places.end - 1).bucket().0 + 1;
    let (from, to) = (key::counter(Bucket(first)), key::counter(Bucket(beyond)));
    state.scan(&from, &to, usize::MAX)
}

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::{Epoch, VolumeId};
    use polyfs_schema::place::{Cookie, Ino};
    use polyfs_schema::request::Space;
    use polyfs_schema::time::Timestamp;

    use super::*;
    use crate::mem::MemKv;

    #[test]
    fn each_detached_piece_of_a_directory_counts_its_own_entries() {
        let (mut state, dir) = (MemKv::default(), Ino::new(Place::new(Bucket(1), 0), 1));
        let whole = Descriptor {
            space: Space::Meta,
            places: Places::ALL,
            epoch: Epoch(3),
        };
        let root = crate::Root {
            ino: dir,
            salt: polyfs_schema::place::Salt(0),
            mode: 0,
            uid: 0,
            gid: 0,
            volume: VolumeId(1),
            time: Timestamp::default(),
        };
        crate::bootstrap(&mut state, &whole, Some(&root)).unwrap();
        let mut fragment = entry::fragment(&state, Places::ALL, dir).unwrap().unwrap();
        fragment.entries = 256;
        entry::put_fragment(&mut state, Places::ALL, dir, &fragment).unwrap();
        for cell in 0..256 {
            state
                .put(&key::entry(dir, Cookie(cell << 55)), b"")
                .unwrap();
        }
        let pieces = [(256 + 10, 256 + 50), (256 + 50, Places::ALL.end)];
        let pieces = pieces.map(|(start, end)| Places { start, end });
        let detached = detach(&state, &pieces).unwrap();
        for ((places, records), entries) in pieces.into_iter().zip(detached).zip([40, 206]) {
            let mut piece = MemKv::default();
            for (key, value) in records {
                assert!(key::place_of(&key).is_none_or(|it| places.contains(it)));
                piece.put(&key, &value).unwrap();
            }
            assert_eq!(
                record::descriptor(&piece),
                Ok(Descriptor { places, ..whole })
            );
            let fragment = entry::fragment(&piece, places, dir).unwrap();
            assert_eq!(fragment.map(|it| it.entries), Some(entries));
        }
    }
}

//! Divides the versions of directory fragments when a split divides their bucket.

use polyfs_collections::Entry;
use polyfs_collections::SortedMap;
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::planted;
use polyfs_schema::records::Fragment;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::snapshot::{OldRecord, VolumeEra};
use polyfs_schema::stored::Stored as _;

use super::version::{self, Version};
use super::view::SnapshotView;
use crate::snapshot::era;
use crate::{entry, record};

/// Does for every version what [`entry::split_fragments`] does for live fragments. Removed directories have only versions.
pub(crate) fn split_fragments(
    state: &mut dyn Kv,
    places: Places,
    at: Place,
) -> Result<(), KvError> {
    let bucket = places.overlap(at.bucket().places());
    let Some(bucket) =
        bucket.filter(|_| at.cuts_bucket() && !planted!("split_skips_old_fragments"))
    else {
        return Ok(());
    };
    let right = Places {
        start: at.0,
        ..bucket
    };
    // Earlier points of the same split have put fragments only beyond `places`.
    let (from, to) = key::kind_in(Kind::Fragment, bucket);
    let mut counts = SortedMap::new();
    for pair in state.scan(&version::bound(&from), &version::bound(&to), usize::MAX)? {
        let Version {
            live,
            era,
            record: OldRecord { volume, value },
        } = Version::decode(&pair)?;
        let dir = Ino(key::number(&live, 0).unwrap_or_default());
        let right_key = version::key_of(&key::fragment(dir, right), era);
        let (Some(value), Some(era)) = (value, era::of(state, volume)?.newest_before(era)) else {
            state.put(&right_key, &pair.1)?;
            continue;
        };
        let id = VolumeEra { volume, era };
        let counted = match counts.entry(id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                unknown.insert(entry::count(&SnapshotView::new(state, id), right)?)
            }
        };
        let mut fragment = Fragment::from_stored(&value)?;
        let moved = counted.get(&dir.0).copied().unwrap_or(0);
        for (key, entries) in [
            (pair.0, fragment.entries.saturating_sub(moved)),
            (right_key, moved),
        ] {
            fragment.entries = entries;
            record::write(
                state,
                &key,
                &OldRecord {
                    volume,
                    value: Some(fragment.to_stored().into()),
                },
            )?;
        }
    }
    Ok(())
}

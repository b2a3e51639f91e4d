//! Maps a replica's keys to the lineages that store them (P5).
//!
//! A replica that was created from a snapshot has a lineage of its own. The regions of a split share their parent's
//! lineage for the records of their places, so that no data moves. Each has a second lineage for records without a
//! place. The replica sees the same keys either way.

use polyfs_schema::ids::Lineage;
pub use polyfs_schema::node::Share;
use polyfs_schema::place::Places;
use polyfs_schema::records::key::{self, Kind};
use polyfs_store::disk::Dir;
use polyfs_store::state::{Rows, StateView, StoreError};

/// The first byte of keys that belong to a place is this or more.
const PLACED: u8 = Kind::Inode as u8;

/// Where a replica's keys are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The lineage of the records that belong to places.
    pub lineage: Lineage,
    /// The replica's part of that lineage, if a split has shared it.
    pub share: Option<Share>,
}

/// Keys of one lineage from `from` on and below `to` (None: to its end).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The lineage.
    pub lineage: Lineage,
    /// The first key.
    pub from: Vec<u8>,
    /// The key after the last.
    pub to: Option<Vec<u8>>,
}

fn key_at(kind: u8, place: u32) -> Vec<u8> {
    [&[kind][..], &place.to_be_bytes()].concat()
}

impl Holding {
    /// The lineages that it has keys in.
    pub fn lineages(self) -> impl Iterator<Item = Lineage> {
        let own = self.share.map(|share| share.own);
        let own = own.filter(|own| *own != self.lineage);
        [self.lineage].into_iter().chain(own)
    }

    /// Where a key is kept; `None` when it is another region's.
    pub fn lineage_of(self, key: &[u8]) -> Option<Lineage> {
        match (self.share, key::place_of(key)) {
            (None, _) => Some(self.lineage),
            (Some(share), None) => Some(share.own),
            (Some(share), Some(place)) => share.places.contains(place).then_some(self.lineage),
        }
    }

    /// Its holding after a split has reduced its region to `places`.
    pub fn cut_to(self, places: Places) -> Self {
        let own = self.share.map_or(self.lineage, |share| share.own);
        let share = Some(Share { places, own });
        Self { share, ..self }
    }

    /// Up to `limit` of what `read` finds of its keys from `from` on and below `to`, in order.
    pub fn gather<T>(
        self,
        (from, to): (&[u8], Option<&[u8]>),
        limit: usize,
        mut read: impl FnMut(Lineage, &[u8], Option<&[u8]>, usize) -> Result<Vec<T>, StoreError>,
    ) -> Result<Vec<T>, StoreError> {
        let Some(share) = self.share else {
            return read(self.lineage, from, to, limit);
        };
        let first = from.first().map_or(PLACED, |kind| PLACED.max(*kind));
        let last = to.map_or(u8::MAX, |to| to.first().copied().unwrap_or(0));
        let of_kind = |kind| {
            let Places { start, end } = share.places;
            (self.lineage, key_at(kind, start), key_at(kind, end))
        };
        let own = (share.own, Vec::new(), vec![PLACED]);
        let mut found = Vec::new();
        for (lineage, start, end) in [own].into_iter().chain((first..=last).map(of_kind)) {
            let (start, end) = (from.max(&start), to.map_or(&end[..], |to| to.min(&end)));
            if found.len() >= limit {
                break;
            }
            if start < end {
                found.append(&mut read(lineage, start, Some(end), limit - found.len())?);
            }
        }
        Ok(found)
    }

    /// Up to `limit` of its records.
    pub fn scan<D: Dir>(
        self,
        view: &StateView<D>,
        range: (&[u8], Option<&[u8]>),
        limit: usize,
    ) -> Result<Rows, StoreError> {
        self.gather(range, limit, |lineage, from, to, limit| {
            view.scan(lineage, from, to, limit)
        })
    }

    /// Up to `limit` keys of its chunks, from `from` on.
    pub fn chunk_keys<D: Dir>(
        self,
        view: &StateView<D>,
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<Vec<u8>>, StoreError> {
        self.gather((from, None), limit, |lineage, from, to, limit| {
            view.chunk_keys(lineage, from, to, limit)
        })
    }
}

/// Whether any of `all` holds a key of a lineage, and the span of keys from there on with the same result.
pub fn run_from(all: &[Holding], lineage: Lineage, key: &[u8]) -> (bool, Span) {
    let span = |to| Span {
        lineage,
        from: key.to_vec(),
        to,
    };
    let all = all
        .iter()
        .filter(|one| one.lineages().any(|of| of == lineage));
    if all.clone().all(|one| one.share.is_none()) {
        return (all.count() > 0, span(None));
    }
    let is_held = all.clone().any(|one| one.lineage_of(key) == Some(lineage));
    let Some(place) = key::place_of(key) else {
        return (is_held, span(Some(vec![PLACED].max([key, &[0]].concat()))));
    };
    let shares = all.filter(|one| one.lineage == lineage);
    let places = shares.filter_map(|one| one.share).map(|share| share.places);
    let edges = places.flat_map(|places| [places.start, places.end]);
    let to = match edges.filter(|edge| *edge > place.0).min() {
        Some(edge) => Some(key_at(key[0], edge)),
        None => key[0].checked_add(1).map(|next| vec![next]),
    };
    (is_held, span(to))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SHARED: Lineage = Lineage(1);

    fn piece(start: u32, end: u32, own: u64) -> Holding {
        let (places, own) = (Places { start, end }, Lineage(own));
        Holding {
            lineage: SHARED,
            share: Some(Share { places, own }),
        }
    }

    fn stored() -> BTreeSet<(Lineage, Vec<u8>)> {
        let placed = [0x10, 0x11, 0x30, 0xff].into_iter().flat_map(|kind| {
            (0..40).map(move |place| (SHARED, [key_at(kind, place), vec![7]].concat()))
        });
        let own = (1..4).flat_map(|own| [1, 2, 9].map(|kind| (Lineage(own), vec![kind, 0])));
        placed.chain(own).collect()
    }

    #[test]
    fn a_scan_finds_exactly_what_a_get_finds() {
        let (stored, holding) = (stored(), piece(10, 20, 2));
        let read = |lineage, from: &[u8], to: Option<&[u8]>, limit| {
            let keys = stored.iter().filter(|(of, _)| *of == lineage);
            let keys = keys.map(|(_, key)| key.clone());
            let keys = keys.filter(|key| from <= &key[..] && to.is_none_or(|to| &key[..] < to));
            Ok(keys.take(limit).collect())
        };
        let bounds = [vec![], vec![2], vec![0x10], key_at(0x10, 15), vec![0x12]];
        for from in &bounds {
            for to in bounds.iter().map(|to| Some(&to[..])).chain([None]) {
                let own = stored.iter().filter(|(of, key)| {
                    holding.lineage_of(key) == Some(*of)
                        && from <= key
                        && to.is_none_or(|to| &key[..] < to)
                });
                let own: BTreeSet<_> = own.map(|(_, key)| key.clone()).collect();
                for limit in [1, 5, 1000] {
                    let wanted: Vec<_> = own.iter().take(limit).cloned().collect();
                    assert_eq!(holding.gather((from, to), limit, read), Ok(wanted));
                }
            }
        }
    }

    #[test]
    fn a_run_is_held_or_not_as_a_whole() {
        let whole = Holding {
            lineage: SHARED,
            share: None,
        };
        let worlds = [
            vec![],
            vec![whole],
            vec![piece(0, 10, 1), piece(20, 30, 2)],
            vec![piece(10, 20, 2), piece(20, 30, 3)],
        ];
        for all in worlds {
            let held = |of, key: &[u8]| all.iter().any(|one| one.lineage_of(key) == Some(of));
            for (lineage, key) in stored() {
                let (is_held, Span { from, to, .. }) = run_from(&all, lineage, &key);
                assert!(to.as_ref().is_none_or(|to| *to > key), "it gets on");
                let run = stored().into_iter().filter(|(of, key)| {
                    *of == lineage && *key >= from && to.as_ref().is_none_or(|to| key < to)
                });
                for (of, key) in run {
                    assert_eq!(held(of, &key), is_held, "{key:?} of {of} among {all:?}");
                }
            }
        }
    }
}

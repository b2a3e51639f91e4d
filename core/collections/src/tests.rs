//! Compares every operation with the standard collections, on random sequences.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::vec::Vec;
use core::ops::Bound;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::*;

fn bound(key: u64, kind: u64) -> Bound<u64> {
    [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded]
        [usize::try_from(kind % 3).unwrap()]
}

/// Takes items from both ends, in the order that the bits of `ends` choose.
fn from_both_ends<I: DoubleEndedIterator>(mut items: I, mut ends: u64) -> Vec<I::Item> {
    let next = || {
        ends = ends.rotate_left(1);
        if ends & 1 == 0 {
            items.next()
        } else {
            items.next_back()
        }
    };
    core::iter::from_fn(next).collect()
}

fn map_step(
    map: &mut SortedMap<u64, u64>,
    model: &mut BTreeMap<u64, u64>,
    key: u64,
    value: u64,
    choice: u64,
) {
    let range = (bound(key, value), bound(key + 1 + value % 150, value >> 8));
    match choice {
        0 => {
            let select = |at: &u64, _: &mut u64| value & 1 == 0 || !at.is_multiple_of(3);
            assert!(
                map.remove_if(range, select)
                    .eq(model.extract_if(range, select))
            );
        }
        1..20 => assert_eq!(map.remove(&key), model.remove(&key)),
        20..23 => assert_eq!(map.pop_first(), model.pop_first()),
        23..26 => assert_eq!(map.pop_last(), model.pop_last()),
        26 => assert_eq!(
            map.first_entry().map(OccupiedEntry::remove),
            model.first_entry().map(|it| it.remove())
        ),
        27 => {
            let keep = |at: &u64, it: &mut u64| {
                *it ^= 1;
                at.abs_diff(key) > value % 64
            };
            map.retain(keep);
            model.retain(keep);
        }
        28 => {
            let (mut upper, mut expected) = (map.split_off(&key), model.split_off(&key));
            assert!(upper.iter().eq(&expected) && map.iter().eq(&*model));
            assert_eq!((upper.len(), map.len()), (expected.len(), model.len()));
            assert_eq!(upper.pop_last(), expected.pop_last());
            assert_eq!(map.pop_last(), model.pop_last());
            map.append(&mut upper);
            model.append(&mut expected);
            assert!(upper.is_empty());
        }
        29..32 => {
            map.range_mut(range).for_each(|(_, it)| *it ^= value);
            model.range_mut(range).for_each(|(_, it)| *it ^= value);
        }
        32..36 => assert_eq!(
            from_both_ends(map.range(range), value),
            from_both_ends(model.range(range), value)
        ),
        36..45 => assert_eq!(
            map.entry(key).and_modify(|it| *it ^= 1).or_insert(value),
            model.entry(key).and_modify(|it| *it ^= 1).or_insert(value)
        ),
        _ => assert_eq!(map.insert(key, value), model.insert(key, value)),
    }
    assert_eq!(map.len(), model.len());
    assert_eq!(map.get_mut(&key), model.get_mut(&key));
    assert_eq!(map.first_key_value(), model.first_key_value());
    assert_eq!(map.last_key_value(), model.last_key_value());
}

#[test]
fn seeds_of_a_map_match_the_standard_map() {
    for seed in polyfs_seeds::wanted(0..36) {
        std::println!("POLYFS_SEED={seed}");
        let mut rng = SplitMix64::seed_from_u64(seed);
        let (mut map, mut model) = (SortedMap::new(), BTreeMap::new());
        let keys = 4 << (seed % 12);
        for step in 0..6000 {
            // Phases of growth alternate with phases that only remove and read.
            let choices = if step / 1500 % 2 == 0 { 150 } else { 36 };
            let key = if seed % 5 == 0 {
                step
            } else {
                rng.next_u64() % keys
            };
            map_step(
                &mut map,
                &mut model,
                key,
                rng.next_u64(),
                rng.next_u64() % choices,
            );
            if step % 250 == 0 {
                assert_eq!(format!("{map:?}"), format!("{model:?}"));
                assert_eq!(
                    from_both_ends(map.clone().into_iter(), seed),
                    from_both_ends(model.clone().into_iter(), seed)
                );
                assert!(map.keys().eq(model.keys()) && map.values_mut().eq(model.values_mut()));
                assert_eq!(map, model.clone().into_iter().rev().collect());
            }
        }
    }
}

#[test]
fn a_map_whose_leaves_grow_stays_sorted() {
    let mut rng = SplitMix64::seed_from_u64(1);
    let keys: Vec<u64> = (0..150_000).map(|_| rng.next_u64()).collect();
    let mut set: SortedSet<u64> = keys.iter().copied().collect();
    assert!(
        set.iter()
            .eq(&keys.iter().copied().collect::<BTreeSet<_>>())
    );
    assert!(keys.iter().all(|key| set.remove(key) && !set.contains(key)));
    assert_eq!((set.len(), set.first()), (0, None));
}

#[test]
fn a_set_reports_what_changed() {
    let mut set = SortedSet::from([5, 1, 3]);
    assert!(set.insert(4) && !set.insert(4) && !set.remove(&2));
    assert!(set.range(2..5).eq(&[3, 4]));
    assert!(set.is_disjoint(&[2, 6].into()) && !set.is_disjoint(&[0, 2, 4, 6, 8].into()));
    assert!(set.difference(&[1, 4].into()).eq(&[3, 5]));
    assert_eq!(
        set.range((Bound::Included(5), Bound::Excluded(2))).next(),
        None
    );
    assert_eq!(set.split_off(&4), [4, 5].into());
    assert_eq!((set.pop_first(), set.last()), (Some(1), Some(&3)));
}

#[test]
fn seeds_of_a_sort_match_the_standard_stable_sort() {
    for seed in polyfs_seeds::wanted(0..200) {
        let mut rng = SplitMix64::seed_from_u64(seed);
        let mut items: Vec<_> = (0..seed % 200)
            .map(|at| (rng.next_u64() % 16, at))
            .collect();
        let mut expected = items.clone();
        items.compact_sort_by_key(|it| it.0);
        expected.sort_by_key(|it| it.0);
        assert_eq!(items, expected, "POLYFS_SEED={seed}");
    }
}

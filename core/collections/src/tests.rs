//! Compares every operation with the standard collections, on random sequences.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::vec::Vec;
use core::ops::Bound;

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::weighted;
use proptest::collection::vec;
use proptest::prelude::{Strategy, any};

use super::*;

#[derive(Clone, Copy, Debug)]
enum Op {
    Insert,
    Entry,
    Remove,
    RemoveIf,
    PopFirst,
    PopLast,
    RemoveFirstEntry,
    Retain,
    SplitAndAppend,
    RangeMut,
    Range,
}

/// Operations, each with a key and a value. A phase that does not grow the map only removes and reads.
fn phase(grows: bool) -> impl Strategy<Value = Vec<(Op, u64, u64)>> {
    let op = weighted(&[
        (105 * usize::from(grows), Op::Insert),
        (9 * usize::from(grows), Op::Entry),
        (19, Op::Remove),
        (1, Op::RemoveIf),
        (3, Op::PopFirst),
        (3, Op::PopLast),
        (1, Op::RemoveFirstEntry),
        (1, Op::Retain),
        (1, Op::SplitAndAppend),
        (3, Op::RangeMut),
        (4, Op::Range),
    ]);
    vec((op, 0..8192_u64, any::<u64>()), 0..3000)
}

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
    op: Op,
) {
    let range = (bound(key, value), bound(key + 1 + value % 150, value >> 8));
    match op {
        Op::RemoveIf => {
            let select = |at: &u64, _: &mut u64| value & 1 == 0 || !at.is_multiple_of(3);
            assert!(
                map.remove_if(range, select)
                    .eq(model.extract_if(range, select))
            );
        }
        Op::Remove => assert_eq!(map.remove(&key), model.remove(&key)),
        Op::PopFirst => assert_eq!(map.pop_first(), model.pop_first()),
        Op::PopLast => assert_eq!(map.pop_last(), model.pop_last()),
        Op::RemoveFirstEntry => assert_eq!(
            map.first_entry().map(OccupiedEntry::remove),
            model.first_entry().map(|it| it.remove())
        ),
        Op::Retain => {
            let keep = |at: &u64, it: &mut u64| {
                *it ^= 1;
                at.abs_diff(key) > value % 64
            };
            map.retain(keep);
            model.retain(keep);
        }
        Op::SplitAndAppend => {
            let (mut upper, mut expected) = (map.split_off(&key), model.split_off(&key));
            assert!(upper.iter().eq(&expected) && map.iter().eq(&*model));
            assert_eq!((upper.len(), map.len()), (expected.len(), model.len()));
            assert_eq!(upper.pop_last(), expected.pop_last());
            assert_eq!(map.pop_last(), model.pop_last());
            map.append(&mut upper);
            model.append(&mut expected);
            assert!(upper.is_empty());
        }
        Op::RangeMut => {
            map.range_mut(range).for_each(|(_, it)| *it ^= value);
            model.range_mut(range).for_each(|(_, it)| *it ^= value);
        }
        Op::Range => assert_eq!(
            from_both_ends(map.range(range), value),
            from_both_ends(model.range(range), value)
        ),
        Op::Entry => assert_eq!(
            map.entry(key).and_modify(|it| *it ^= 1).or_insert(value),
            model.entry(key).and_modify(|it| *it ^= 1).or_insert(value)
        ),
        Op::Insert => assert_eq!(map.insert(key, value), model.insert(key, value)),
    }
    assert_eq!(map.len(), model.len());
    assert_eq!(map.get_mut(&key), model.get_mut(&key));
    assert_eq!(map.first_key_value(), model.first_key_value());
    assert_eq!(map.last_key_value(), model.last_key_value());
}

#[test]
fn a_map_matches_the_standard_map() {
    let ascends = weighted(&[(4, false), (1, true)]);
    let inputs = (2..14_u32, ascends, [true, false, true, false].map(phase));
    check_property(48, inputs, |(key_bits, ascends, phases)| {
        let (mut map, mut model) = (SortedMap::new(), BTreeMap::new());
        let steps = phases.concat();
        for (step, &(op, key, value)) in (1..).zip(&steps) {
            let key = if ascends { step } else { key % (1 << key_bits) };
            map_step(&mut map, &mut model, key, value, op);
            if step % 250 == 0 || step == steps.len() as u64 {
                assert_eq!(format!("{map:?}"), format!("{model:?}"));
                assert_eq!(
                    from_both_ends(map.clone().into_iter(), value),
                    from_both_ends(model.clone().into_iter(), value)
                );
                assert!(map.keys().eq(model.keys()) && map.values_mut().eq(model.values_mut()));
                assert_eq!(map, model.clone().into_iter().rev().collect());
            }
        }
    });
}

#[test]
fn a_map_whose_leaves_grow_stays_sorted() {
    // The keys are distinct and scattered.
    let key = |at: u64| (2 * at + 1).pow(3).swap_bytes();
    let keys: Vec<u64> = (0..150_000).map(key).collect();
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
fn a_sort_matches_the_standard_stable_sort() {
    check_property(20, vec(0..16_u64, 0..400), |keys| {
        for len in 0..=keys.len() {
            let mut items: Vec<(u64, u64)> = keys[..len].iter().copied().zip(0..).collect();
            let mut expected = items.clone();
            items.compact_sort_by_key(|it| it.0);
            expected.sort_by_key(|it| it.0);
            assert_eq!(items, expected);
        }
    });
}

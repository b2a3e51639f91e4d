//! The region map converges on the newest lines.

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::permutation;

use super::*;
use polyfs_schema::ids::Epoch;

fn line(group: u64, start: u32, end: u32, epoch: u64) -> RegionLine {
    RegionLine {
        group: GroupId(group),
        space: Space::Meta,
        places: Places { start, end },
        epoch: Epoch(epoch),
        replicas: Vec::new(),
        leader: None,
    }
}

#[test]
fn a_split_is_learned_half_by_half_and_old_lines_change_nothing() {
    let mut map = RegionMap::new();
    assert!(map.learn(line(1, 0, PLACES, 1)));
    assert!(map.learn(RegionLine {
        space: Space::Data,
        ..line(2, 0, PLACES, 1)
    }));
    assert!(map.is_complete());
    assert!(map.learn(line(1, 0, 500, 2)));
    assert!(!map.is_complete(), "the other half is not known yet");
    assert_eq!(map.lookup(Space::Meta, Place(500)), None);
    assert!(!map.learn(line(1, 0, PLACES, 1)), "an old line");
    assert!(map.learn(line(3, 500, PLACES, 2)));
    assert!(map.is_complete());
    let group = |place| map.lookup(Space::Meta, Place(place)).map(|line| line.group);
    assert_eq!(
        (group(499), group(500)),
        (Some(GroupId(1)), Some(GroupId(3)))
    );
}

#[test]
fn lines_in_any_order_end_at_the_same_map() {
    // The history of a region: 1 splits at 600, then 1 at 300, then 3 at 800.
    let lines = [
        line(1, 0, PLACES, 1),
        line(1, 0, 600, 2),
        line(3, 600, PLACES, 2),
        line(1, 0, 300, 3),
        line(4, 300, 600, 3),
        line(3, 600, 800, 3),
        line(5, 800, PLACES, 3),
    ];
    let orders = (permutation(0..lines.len()), permutation(0..lines.len()));
    check_property(2000, orders, |(first, second)| {
        let mut map = RegionMap::new();
        for index in first {
            map.learn(lines[index].clone());
            map.check_invariants();
        }
        for index in second {
            map.learn(lines[index].clone());
        }
        let groups: Vec<u64> = map.lines().map(|line| line.group.0).collect();
        assert_eq!(groups, [1, 4, 3, 5]);
    });
}

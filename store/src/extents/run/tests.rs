//! Compares a set of runs with a set of single blocks.

use std::collections::BTreeSet;

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::weighted;
use proptest::collection::vec;
use proptest::prelude::Strategy as _;

use super::{BlockRun, RunSet, SHORT};

#[derive(Clone, Copy, Debug)]
enum Op {
    Insert,
    Remove,
    Take,
}

#[test]
fn it_agrees_with_a_plain_set() {
    let op = weighted(&[(1, Op::Insert), (1, Op::Remove), (1, Op::Take)]);
    let run = (0..2_u32, 0..60_u32, 1..9_u32).prop_map(|(file, first, count)| BlockRun {
        file,
        first,
        count,
    });
    check_property(200, vec((op, run), 0..400), |steps| {
        let (mut set, mut plain) = (RunSet::default(), BTreeSet::new());
        for (op, run) in steps {
            let inside: Vec<_> = run
                .each()
                .filter(|one| plain.contains(&(one.file, one.first)))
                .collect();
            let common: u32 = set.common(run).iter().map(|part| part.count).sum();
            assert_eq!(common as usize, inside.len());
            match op {
                Op::Insert if inside.is_empty() => {
                    set.insert(run);
                    plain.extend(run.each().map(|one| (one.file, one.first)));
                }
                Op::Remove => {
                    set.remove(run);
                    for one in run.each() {
                        plain.remove(&(one.file, one.first));
                    }
                }
                Op::Insert | Op::Take => {
                    let taken = set.take(run.count);
                    for one in taken.iter().flat_map(|run| run.each()) {
                        assert!(plain.remove(&(one.file, one.first)));
                    }
                }
            }
            assert_eq!(set.blocks(), plain.len() as u64);
            assert_eq!(set.runs.len(), set.by_size.len());
            let short = set.runs.values().filter(|count| **count < SHORT);
            let short: u32 = short.sum();
            assert_eq!(set.in_short_runs(), u64::from(short));
        }
    });
}

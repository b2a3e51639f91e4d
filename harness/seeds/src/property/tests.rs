//! The runner is reproducible, and reports a minimal input.

use core::cell::RefCell;

use super::*;

fn number(input: Box<dyn Any>) -> u64 {
    *input.downcast().unwrap()
}

#[test]
fn a_seed_determines_its_input() {
    let inputs = |seeds| {
        let seen = RefCell::new(Vec::new());
        run(seeds, &erase(0..u64::MAX), &|input| {
            seen.borrow_mut().push(number(input))
        });
        seen.into_inner()
    };
    let all = inputs(0..5);
    assert_eq!(inputs(3..5), all[3..]);
    assert_ne!(all[3], all[4]);
}

#[test]
#[should_panic(expected = "minimal failing input: 1000\nreplay this test with POLYFS_SEED=7")]
fn a_failure_is_shrunk_and_names_its_seed() {
    run(7..9, &erase(0..u64::MAX), &|input| {
        assert!(number(input) < 1000)
    });
}

//! Strategies that the property tests of several crates share. The boxed ones are compiled only here.

use core::fmt::Debug;
use core::iter::repeat_n;
use core::ops::Range;

use proptest::collection::vec;
use proptest::prelude::{BoxedStrategy, Just, Strategy as _, any};
use proptest::sample::{Select, select};

/// One of the values, in proportion to its weight. It shrinks towards the first, and generates less code than `prop_oneof!`.
pub fn weighted<T: Copy + Debug>(choices: &[(usize, T)]) -> Select<T> {
    let mut values = Vec::new();
    for &(weight, value) in choices {
        values.extend(repeat_n(value, weight));
    }
    select(values)
}

/// A number of up to `bits` bits (1 to 64), in which small magnitudes are as likely as large ones.
pub fn magnitude(bits: u32) -> BoxedStrategy<u64> {
    (1..=bits, any::<u64>())
        .prop_map(|(bits, number)| number >> (64 - bits))
        .boxed()
}

/// A string of bytes from `alphabet`.
pub fn bytes_of(alphabet: &[u8], lengths: Range<usize>) -> BoxedStrategy<Vec<u8>> {
    vec(select(alphabet.to_vec()), lengths).boxed()
}

/// A concatenation of `counts` pieces.
pub fn text_of(pieces: &[&'static str], counts: Range<usize>) -> BoxedStrategy<String> {
    vec(select(pieces.to_vec()), counts)
        .prop_map(|pieces| pieces.concat())
        .boxed()
}

/// The numbers in any order. It shrinks towards the ascending one.
pub fn permutation(numbers: Range<usize>) -> BoxedStrategy<Vec<usize>> {
    Just(Vec::from_iter(numbers)).prop_shuffle().boxed()
}

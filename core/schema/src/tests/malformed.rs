//! Malformed messages are errors, never panics.

use alloc::vec;

use crate::codec;
use crate::request::Answer;

#[test]
fn nested_views_do_not_overflow_the_stack() {
    const VIEWED: u8 = 4;
    assert!(codec::decode::<Answer>("answer", &vec![VIEWED; 100_000]).is_err());
}

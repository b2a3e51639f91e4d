//! Malformed messages are errors, never panics.

use alloc::vec;

use bytes::Bytes;

use crate::batch::{self, BatchedRequest};
use crate::codec;
use crate::request::Answer;

#[test]
fn nested_views_do_not_overflow_the_stack() {
    const VIEWED: u8 = 4;
    assert!(codec::decode::<Answer>("answer", &vec![VIEWED; 100_000]).is_err());
}

#[test]
fn the_lengths_in_a_batch_must_match_its_payload() {
    let lookup: BatchedRequest = codec::decode("request", &[0; 18]).unwrap();
    let unpack = |lengths: [usize; 2]| {
        let batch = lengths.map(|payload_bytes| BatchedRequest {
            payload_bytes,
            ..lookup.clone()
        });
        batch::unpack(batch.into(), Bytes::from("abc"))
    };
    assert_eq!(unpack([1, 2]).unwrap()[1].1, "bc");
    for lengths in [[1, 1], [2, 2], [usize::MAX, 4]] {
        assert!(unpack(lengths).is_err());
    }
}

//! Compares dirty ranges with an array of bytes.

use std::vec;

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::weighted;
use proptest::collection::vec;

use super::*;

#[test]
fn pieces_cover_each_other_as_writes_do() {
    let write = (
        0..=64_usize,
        0..=64_usize,
        weighted(&[(2, false), (1, true)]),
    );
    check_property(400, vec(write, 0..40), |writes| {
        let mut dirty = Dirty::default();
        let mut model: Vec<Option<u8>> = vec![None; 64];
        for (value, (a, b, under)) in (0_u8..).zip(writes) {
            let (from, to) = (a.min(b), a.max(b));
            let data = Bytes::from(vec![value; to - from]);
            if under {
                dirty.put_under(from as u64, data);
            } else {
                dirty.put(from as u64, data);
            }
            for slot in &mut model[from..to] {
                if !under || slot.is_none() {
                    *slot = Some(value);
                }
            }
        }
        let mut shown = vec![None; 64];
        for (start, piece) in dirty.pieces() {
            for (index, byte) in piece.iter().enumerate() {
                shown[usize::try_from(start).unwrap() + index] = Some(*byte);
            }
        }
        assert_eq!(shown, model);
        assert_eq!(dirty.len(), model.iter().flatten().count());
        assert_eq!(dirty.covers(0, 64), model.iter().all(Option::is_some));
    });
}

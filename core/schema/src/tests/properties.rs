//! Properties of the order of keys, and of the codec.

use alloc::vec::Vec;

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::{bytes_of, magnitude};

use crate::codec::{self, DecodeError};
use crate::ids::{SessionId, VolumeId};
use crate::place::{Cookie, Ino};
use crate::records::key;
use crate::time::Timestamp;

/// Short strings of these bytes are often prefixes of each other.
const EXTREME_BYTES: &[u8] = &[0, 1, 254, 255];

#[test]
fn keys_sort_as_their_fields_do() {
    let fields = || [63; 3].map(magnitude);
    check_property(
        2000,
        (fields(), fields(), 0..3_usize),
        |(a, mut b, equal)| {
            // A field decides the order only if those before it are equal.
            b[..equal].copy_from_slice(&a[..equal]);
            let order = |key: &dyn Fn([u64; 3]) -> Vec<u8>| key(a).cmp(&key(b));
            let [by_one, by_two, by_three] = [1, 2, 3].map(|count| a[..count].cmp(&b[..count]));

            assert_eq!(order(&|it| key::session(SessionId(it[0]))), by_one);
            assert_eq!(order(&|it| key::entry(Ino(a[2]), Cookie(it[0]))), by_one);
            for key in [key::run, key::blocks, key::base, key::tail_clears] {
                assert_eq!(order(&|it| key(Ino(it[0]), it[1])), by_two);
            }
            assert_eq!(
                order(&|it| key::garbage(Ino(it[0]), it[1], it[2])),
                by_three
            );
        },
    );
}

#[test]
fn a_key_and_its_intent_keep_their_place_and_fields() {
    check_property(500, [63, 64, 64].map(magnitude), |fields| {
        let ino = Ino(fields[0]);
        let guarded = key::garbage(ino, fields[1], fields[2]);
        for key in [key::intent(&guarded), guarded] {
            assert_eq!(key::place_of(&key), Some(ino.place()));
            assert_eq!([0, 1, 2].map(|at| key::number(&key, at)), fields.map(Some));
            assert_eq!(key::number(&key, 3), None);
        }
    });
}

#[test]
fn change_records_sort_by_time() {
    check_property(500, [64; 2].map(magnitude), |nanos| {
        let [a, b] = nanos.map(|nanos| {
            let time = Timestamp {
                seconds: (nanos / 1_000_000_000).cast_signed(),
                nanos: u32::try_from(nanos % 1_000_000_000).unwrap(),
            };
            let key = key::change(VolumeId(1), time);
            assert_eq!(key::time_of_change(&key), Some(time));
            key
        });
        assert_eq!(a.cmp(&b), nanos[0].cmp(&nanos[1]));
    });
}

#[test]
fn the_range_of_a_prefix_holds_exactly_the_keys_that_start_with_it() {
    let inputs = [0..4, 0..6].map(|lengths| bytes_of(EXTREME_BYTES, lengths));
    check_property(2000, inputs, |[prefix, key]| {
        let (start, end) = key::prefix(&prefix);
        assert_eq!((start..end).contains(&key), key.starts_with(&prefix));
    });
}

#[test]
fn a_value_decodes_from_exactly_its_own_bytes() {
    type Value = (u64, i64, Option<u32>, Vec<u8>);
    let inputs = ([64; 3].map(magnitude), bytes_of(EXTREME_BYTES, 0..300));
    check_property(300, inputs, |([a, b, c], tail)| {
        let value: Value = (a, b.cast_signed().wrapping_neg(), c.try_into().ok(), tail);
        let decode = |bytes: &[u8]| codec::decode::<Value>("value", bytes);
        let mut bytes = codec::encode(&value);
        assert_eq!(decode(&bytes), Ok(value));
        for end in 0..bytes.len() {
            assert_eq!(decode(&bytes[..end]), Err(DecodeError::Invalid("value")));
        }
        bytes.push(0);
        assert_eq!(decode(&bytes), Err(DecodeError::Trailing("value", 1)));
    });
}

//! The codec's errors and limits, and its agreement with bincode's serde adapter.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec;

use bytes::Bytes;
use serde::Deserialize;

use super::*;

#[test]
fn values_round_trip_and_wrong_lengths_are_rejected() {
    let value = (7_u64, String::from("name"), vec![1_u32, 2, 3]);
    let bytes = encode(&value);
    assert_eq!(
        decode::<(u64, String, Vec<u32>)>("triple", &bytes),
        Ok(value)
    );
    for end in 0..bytes.len() {
        assert!(decode::<(u64, String, Vec<u32>)>("triple", &bytes[..end]).is_err());
    }
    let mut longer = bytes;
    longer.push(0);
    assert_eq!(
        decode::<(u64, String, Vec<u32>)>("triple", &longer),
        Err(DecodeError::Trailing("triple", 1))
    );
}

#[test]
fn a_claimed_length_allocates_nothing_beyond_the_limit() {
    let claim = encode(&(u64::from(u32::MAX)));
    assert_eq!(
        decode::<Vec<u8>>("bytes", &claim),
        Err(DecodeError::Invalid("bytes"))
    );
}

#[test]
fn a_newer_version_is_reported_as_such() {
    let bytes = encode_versioned(2, &1_u8);
    assert_eq!(
        decode_versioned::<u8>("value", 1, &bytes),
        Err(DecodeError::Newer {
            what: "value",
            found: 2,
            known: 1
        })
    );
}

#[derive(Serialize, Deserialize)]
struct Unit;

#[derive(Serialize, Deserialize)]
struct Newtype(u16);

#[derive(Serialize, Deserialize)]
struct Pair(u8, Unit);

#[derive(Serialize, Deserialize)]
struct Record {
    flag: bool,
    optional: Option<Newtype>,
}

/// Covers serde's data model.
#[derive(Serialize, Deserialize)]
enum Value {
    Empty,
    Unsigned(u32, u64, u128),
    Signed(i8, i16, i32, i64, i128),
    Floats((f32, f64, ())),
    Text { first: char, rest: String },
    Bytes(Bytes),
    Map(BTreeMap<u8, Pair>),
    Record(Record),
}

fn values() -> Vec<Value> {
    vec![
        Value::Empty,
        Value::Unsigned(250, 251, 1 << 16),
        Value::Unsigned(u32::MAX, u64::MAX, u128::MAX),
        Value::Signed(-1, i16::MIN, 125, -126, i128::MAX),
        Value::Floats((1.5, -2.25, ())),
        Value::Text {
            first: 'é',
            rest: "té".into(),
        },
        Value::Map([(255, Pair(251, Unit))].into()),
        Value::Record(Record {
            flag: true,
            optional: Some(Newtype(300)),
        }),
        Value::Record(Record {
            flag: false,
            optional: None,
        }),
        Value::Bytes(Bytes::from_static(b"\xff\0")),
    ]
}

/// Asserts that both codecs read and write the same. Returns whether they accept the bytes.
fn compare_with_bincode(bytes: &[u8]) -> bool {
    let config = CONFIG.with_limit::<FRAME_HEADER_BYTES_MAX>();
    let expected = bincode::serde::decode_from_slice::<Vec<Value>, _>(bytes, config)
        .map(|(values, used)| (bincode::serde::encode_to_vec(values, config).unwrap(), used));
    let actual = decode_prefix::<Vec<Value>>(bytes).map(|(values, used)| (encode(&values), used));
    assert_eq!(actual, expected.ok());
    actual.is_some()
}

#[test]
fn valid_truncated_and_changed_input_is_read_as_by_bincode() {
    let bytes = encode(&values());
    assert!(compare_with_bincode(&bytes));
    for index in 0..bytes.len() {
        assert!(!compare_with_bincode(&bytes[..index]));
        let mut changed = bytes.clone();
        for byte in 0..=u8::MAX {
            changed[index] = byte;
            compare_with_bincode(&changed);
        }
    }
}

#[test]
fn the_limit_counts_integers_at_their_full_width_as_in_bincode() {
    // What `values` and the padding's variant and length count for.
    const OVERHEAD_BYTES: usize = 198;
    for (excess, accepted) in [(0, true), (1, false)] {
        let padding = vec![0; FRAME_HEADER_BYTES_MAX - OVERHEAD_BYTES + excess];
        let mut values = values();
        values.push(Value::Bytes(padding.into()));
        let bytes = encode(&values);
        assert_eq!(compare_with_bincode(&bytes), accepted);
        assert!(decode_large::<Vec<Value>>("values", &bytes).is_ok());
    }
}

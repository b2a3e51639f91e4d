//! The encoding of all messages and records: bincode 2.0.1, little endian, with variable-length integers.
//!
//! Bulk data bypasses it, as the payload of a frame or record. Versions and upgrades are in [`crate::stored`].

use alloc::vec::Vec;

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::limits::FRAME_HEADER_BYTES_MAX;

/// The reason that bytes cannot be decoded. They come from disks and networks, so invalid ones never cause a panic.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The input is truncated, declares a length above the limit, or has an unknown variant.
    #[error("invalid {0}")]
    Invalid(&'static str),
    /// Extra bytes follow the value.
    #[error("{1} trailing bytes after a {0}")]
    Trailing(&'static str, usize),
    /// A newer PolyFS wrote this.
    #[error(
        "a {what} of version {found} was written by a newer PolyFS; this one reads up to {known}: upgrade it"
    )]
    Newer {
        /// The name of the type.
        what: &'static str,
        /// The version it carries.
        found: u8,
        /// The newest version this binary knows.
        known: u8,
    },
}

const CONFIG: bincode::config::Configuration<
    bincode::config::LittleEndian,
    bincode::config::Varint,
    bincode::config::Limit<FRAME_HEADER_BYTES_MAX>,
> = bincode::config::standard().with_limit::<FRAME_HEADER_BYTES_MAX>();

/// Encodes a value.
///
/// # Panics
/// If the value is larger than [`FRAME_HEADER_BYTES_MAX`]. This process creates the values, and bounds their size.
#[must_use]
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, CONFIG).expect("values are bounded when they are made")
}

/// Decodes a value that fills `bytes` exactly; allocates at most [`FRAME_HEADER_BYTES_MAX`].
///
/// # Errors
/// When the bytes are not exactly one such value; `what` names it in the message.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
    let (value, used) =
        bincode::serde::decode_from_slice(bytes, CONFIG).map_err(|_| DecodeError::Invalid(what))?;
    if used != bytes.len() {
        return Err(DecodeError::Trailing(what, bytes.len() - used));
    }
    Ok(value)
}

/// As [`decode`], for the value at the start of `bytes`. Also returns its length.
#[must_use]
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, usize)> {
    bincode::serde::decode_from_slice(bytes, CONFIG).ok()
}

/// Encodes a stored value: a version byte, then the value.
///
/// # Panics
/// As [`encode`].
#[must_use]
pub fn encode_versioned<T: Serialize>(version: u8, value: &T) -> Vec<u8> {
    let mut bytes = alloc::vec![version];
    bytes.append(&mut encode(value));
    bytes
}

/// Decodes a value of exactly the version `known`. Stored types use `Stored::from_stored`, which also upgrades.
///
/// # Errors
/// As [`decode`], and [`DecodeError::Newer`] when the version is higher.
pub fn decode_versioned<T: DeserializeOwned>(
    what: &'static str,
    known: u8,
    bytes: &[u8],
) -> Result<T, DecodeError> {
    match bytes.split_first() {
        Some((version, rest)) if *version == known => decode(what, rest),
        Some((version, _)) if *version > known => Err(DecodeError::Newer {
            what,
            found: *version,
            known,
        }),
        _ => Err(DecodeError::Invalid(what)),
    }
}

/// Decodes a value of any size. Only for local files whose checksum was verified.
pub fn decode_large<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
) -> Result<T, DecodeError> {
    match bincode::serde::decode_from_slice(bytes, CONFIG.with_no_limit()) {
        Ok((value, used)) if used == bytes.len() => Ok(value),
        _ => Err(DecodeError::Invalid(what)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::string::String;

    #[test]
    fn values_round_trip_and_wrong_lengths_are_rejected() {
        let value = (7_u64, String::from("name"), alloc::vec![1_u32, 2, 3]);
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
}

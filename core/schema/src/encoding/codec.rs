//! The encoding of all messages and records: bincode 2.0.1, little endian, with variable-length integers.
//!
//! Bulk data bypasses it, as the payload of a frame or record. Versions and upgrades are in [`crate::stored`].
//!
//! bincode encodes the scalars, but its serde adapter is not used: it inlines integer decoding and a large error type into
//! every field, in every crate. The adapter here makes a call for each field. Its generic functions are `#[inline(never)]`,
//! so that a crate reuses the instances in its dependencies at every optimisation level.

mod decoder;
mod encoder;
#[cfg(test)]
mod tests;

use alloc::vec::Vec;

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use self::decoder::Decoder;
use self::encoder::Encoder;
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

const CONFIG: bincode::config::Configuration = bincode::config::standard();

/// The largest integer that is encoded as a single byte.
const ONE_BYTE_MAX: u8 = 250;

/// Most values fit without a reallocation.
const INITIAL_BUFFER_BYTES: usize = 64;

/// Encodes a value. The caller bounds its size, so that [`decode`] accepts it.
///
/// # Panics
/// If the value's `Serialize` fails, or writes a collection of unknown length.
#[must_use]
#[inline(never)]
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut encoder = Encoder(Vec::with_capacity(INITIAL_BUFFER_BYTES));
    encoder.value(value);
    encoder.0
}

/// Decodes a value that fills `bytes` exactly; allocates at most [`FRAME_HEADER_BYTES_MAX`].
///
/// # Errors
/// When the bytes are not exactly one such value; `what` names it in the message.
#[inline(never)]
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
    let mut decoder = Decoder::new(bytes, FRAME_HEADER_BYTES_MAX);
    match (decoder.read(), decoder.unread_bytes()) {
        (Ok(value), 0) => Ok(value),
        (Ok(_), unread) => Err(DecodeError::Trailing(what, unread)),
        (Err(_), _) => Err(DecodeError::Invalid(what)),
    }
}

/// As [`decode`], for the value at the start of `bytes`. Also returns its length.
#[must_use]
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, usize)> {
    let mut decoder = Decoder::new(bytes, FRAME_HEADER_BYTES_MAX);
    let value = decoder.read().ok()?;
    Some((value, bytes.len() - decoder.unread_bytes()))
}

/// Encodes a stored value: a version byte, then the value.
///
/// # Panics
/// As [`encode`].
#[must_use]
pub fn encode_versioned<T: Serialize>(version: u8, value: &T) -> Vec<u8> {
    with_version(version, encode(value))
}

/// Copies the body, so that a stored value has no spare capacity.
fn with_version(version: u8, body: Vec<u8>) -> Vec<u8> {
    [&[version], body.as_slice()].concat()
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

/// Decodes a value of any size. Only for files whose checksum was verified.
pub fn decode_large<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
) -> Result<T, DecodeError> {
    let mut decoder = Decoder::new(bytes, usize::MAX);
    match decoder.read() {
        Ok(value) if decoder.unread_bytes() == 0 => Ok(value),
        _ => Err(DecodeError::Invalid(what)),
    }
}

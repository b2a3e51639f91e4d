//! Versioned encoding of stored values: one version byte, then the value.

use alloc::vec::Vec;
use core::cmp::Ordering;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{self, DecodeError};
use crate::level::Level;

/// A type that is written to disk. A type with several versions overrides [`Self::upgrade`] and [`Self::encode_at`].
pub trait Stored: Serialize + DeserializeOwned {
    /// The name in error messages.
    const NAME: &'static str;
    /// The newest version. Versions start at 1.
    const VERSION: u8 = 1;

    /// Decodes the body of a version below [`Self::VERSION`] and converts it.
    ///
    /// # Errors
    /// If the body is invalid or the version never existed.
    fn upgrade(_version: u8, _body: &[u8]) -> Result<Self, DecodeError> {
        Err(DecodeError::Invalid(Self::NAME))
    }

    /// Decodes the body of [`Self::VERSION`].
    ///
    /// # Errors
    /// If the body is invalid.
    fn decode_newest(body: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(Self::NAME, body)
    }

    /// Encodes the value in a version that every build at `level` can read. Nothing may be lost, so callers set a field only
    /// at the level that introduced it.
    fn encode_at(&self, _level: Level) -> Vec<u8> {
        codec::encode_versioned(Self::VERSION, self)
    }

    /// Encodes the value in the most widely readable version that can hold it.
    fn to_stored(&self) -> Vec<u8> {
        self.encode_at(Level::FIRST)
    }

    /// Decodes any version up to [`Self::VERSION`].
    ///
    /// # Errors
    /// If the bytes are invalid, or [`DecodeError::Newer`] if a newer release wrote them.
    fn from_stored(bytes: &[u8]) -> Result<Self, DecodeError> {
        let &[version @ 1..=u8::MAX, ref body @ ..] = bytes else {
            return Err(DecodeError::Invalid(Self::NAME));
        };
        match version.cmp(&Self::VERSION) {
            Ordering::Less => Self::upgrade(version, body),
            Ordering::Equal => Self::decode_newest(body),
            Ordering::Greater => Err(DecodeError::Newer {
                what: Self::NAME,
                found: version,
                known: Self::VERSION,
            }),
        }
    }
}

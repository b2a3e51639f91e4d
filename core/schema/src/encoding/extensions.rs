//! Optional tagged fields for handshakes, request headers and heartbeats.
//!
//! Each value has a length prefix, so a receiver can skip tags that it does not know.

use alloc::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::{self, DecodeError};

/// Identifies an extension and the type of its value. A number is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Tag(pub u16);

impl Tag {
    /// Reserved in request headers for the `VolumeId` that the request addresses. It grants no access.
    pub const VOLUME: Self = Self(0x01);
    /// In a handshake: the sender's host name, a `String`, for diagnostics.
    pub const HOST_NAME: Self = Self(0x10);
    /// In a handshake, without a value: `polyfs secure` was run, so the receiver must refuse plaintext too.
    pub const TLS_ENFORCED: Self = Self(0x11);
    /// In a handshake: a `u128` that all processes under one running kernel share. It only guides the choice of a replica.
    pub const MACHINE_ID: Self = Self(0x12);
    /// In a heartbeat: the `ReplicaTerms`.
    pub const REPLICA_TERMS: Self = Self(0x20);
    /// In a heartbeat: the bytes per second of a slow uplink, a `u64`.
    pub const SLOW_UPLINK: Self = Self(0x21);
    /// In a heartbeat: a `SpaceShortage`.
    pub const SPACE_SHORTAGE: Self = Self(0x22);
    /// In a heartbeat: the node's `Condition`.
    pub const CONDITION: Self = Self(0x23);
    /// In a heartbeat: its sequence number since the node's start, a `u64`.
    pub const SEQUENCE: Self = Self(0x24);
    /// In a heartbeat, without a value: it omits the replicas and terms that are the same as in the previous one.
    pub const DELTA: Self = Self(0x8025);

    /// Whether a receiver that does not know this tag must reject the message.
    #[must_use]
    pub const fn is_critical(self) -> bool {
        self.0 & 0x8000 != 0
    }
}

/// Encoded values by tag. An empty set takes one byte.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extensions(BTreeMap<Tag, Bytes>);

impl Extensions {
    /// Sets the value of `tag`.
    pub fn insert<T: Serialize>(&mut self, tag: Tag, value: &T) {
        self.0.insert(tag, codec::encode(value).into());
    }

    /// The builder form of [`Self::insert`].
    #[must_use]
    pub fn with<T: Serialize>(mut self, tag: Tag, value: &T) -> Self {
        self.insert(tag, value);
        self
    }

    /// The value of `tag`, if present.
    ///
    /// # Errors
    /// If the value is not a valid `T`.
    pub fn get<T: DeserializeOwned>(&self, tag: Tag) -> Result<Option<T>, DecodeError> {
        let decode = |bytes: &Bytes| codec::decode("extension", bytes);
        self.0.get(&tag).map(decode).transpose()
    }

    /// The first critical tag that is not in `known`.
    #[must_use]
    pub fn unknown_critical(&self, known: &[Tag]) -> Option<Tag> {
        let mut tags = self.0.keys().copied();
        tags.find(|tag| tag.is_critical() && !known.contains(tag))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_tags_are_skipped_unless_critical() {
        let sent = Extensions::default()
            .with(Tag(0), &"future")
            .with(Tag::VOLUME, &7_u32);
        let received: Extensions = codec::decode("extensions", &codec::encode(&sent)).unwrap();
        assert_eq!(received.get(Tag::VOLUME), Ok(Some(7_u32)));
        assert_eq!(received.get::<u32>(Tag(9)), Ok(None));
        assert!(received.get::<u32>(Tag(0)).is_err());
        assert_eq!(received.unknown_critical(&[]), None);
        let critical = received.with(Tag(0x8009), &());
        assert_eq!(critical.unknown_critical(&[]), Some(Tag(0x8009)));
        assert_eq!(critical.unknown_critical(&[Tag(0x8009)]), None);
    }
}

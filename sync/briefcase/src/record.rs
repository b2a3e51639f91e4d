//! The plaintext of a manifest (docs/reference/format.md).

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::time::{SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use polyfs_mirror::TreePath;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Files are divided at multiples of this.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;

/// A BLAKE3 hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Digest(
    #[serde(serialize_with = "put_bytes", deserialize_with = "get_bytes")] pub(crate) [u8; 32],
);

impl Digest {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self(blake3::hash(bytes).into())
    }
}

/// The type of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link. Its content is the target.
    Symlink,
}

/// An entry of the tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) kind: Kind,
    pub(crate) mode: u16,
    pub(crate) mtime_ns: i64,
    pub(crate) size: u64,
    /// The hash of the whole content, unless a mount wrote it.
    pub(crate) hash: Option<Digest>,
    /// By index. A missing chunk, and the rest of a short one, read as zeros.
    pub(crate) chunks: BTreeMap<u64, Digest>,
}

impl Node {
    pub(crate) fn new(kind: Kind, mode: u32) -> Self {
        Self {
            kind,
            mode: stored_mode(mode),
            mtime_ns: now_ns(),
            size: 0,
            hash: None,
            chunks: BTreeMap::new(),
        }
    }
}

/// Owners are not stored, so set-ID bits would pass to whoever syncs.
pub(crate) fn stored_mode(mode: u32) -> u16 {
    (mode & 0o1777) as u16
}

pub(crate) fn now_ns() -> i64 {
    let elapsed = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    i64::try_from(elapsed.as_nanos()).unwrap_or(i64::MAX)
}

/// A pack's table of contents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pack {
    /// The keyed hash of the file.
    pub(crate) tag: Digest,
    /// The hash and length of each chunk, in order.
    pub(crate) chunks: Vec<(Digest, u32)>,
}

/// One change of state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Record {
    /// Adds or drops the pack of this number.
    Pack(u32, Option<Pack>),
    /// Sets or removes an entry.
    Entry(
        #[serde(serialize_with = "put_path", deserialize_with = "get_path")] TreePath,
        Option<Node>,
    ),
    /// Appends to a peer's base.
    Base(
        String,
        #[serde(serialize_with = "put_bytes", deserialize_with = "get_bytes")] Vec<u8>,
    ),
    /// Forgets a peer's base.
    Forget(String),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The tag of the preceding delta.
    pub(crate) follows: Digest,
    pub(crate) records: Vec<Record>,
}

impl Manifest {
    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("map keys are integers")
    }

    pub(crate) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let manifest = serde_json::from_slice::<Self>(bytes).ok();
        let is_valid = |record: &Record| match record {
            Record::Pack(_, Some(pack)) => pack
                .chunks
                .iter()
                .all(|chunk| u64::from(chunk.1) <= CHUNK_BYTES),
            _ => true,
        };
        // It was authenticated, so this is not damage.
        let message = "a manifest has an unknown format; upgrade PolyFS";
        manifest
            .filter(|manifest| manifest.records.iter().all(is_valid))
            .ok_or_else(|| io::Error::new(ErrorKind::Unsupported, message))
    }
}

fn put_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&BASE64_STANDARD.encode(bytes))
}

fn get_bytes<'de, D: Deserializer<'de>, T: TryFrom<Vec<u8>>>(
    deserializer: D,
) -> Result<T, D::Error> {
    let bytes = BASE64_STANDARD
        .decode(String::deserialize(deserializer)?)
        .map_err(de::Error::custom)?;
    T::try_from(bytes).map_err(|_| de::Error::custom("wrong length"))
}

fn put_path<S: Serializer>(path: &TreePath, serializer: S) -> Result<S::Ok, S::Error> {
    put_bytes(path.as_bytes(), serializer)
}

fn get_path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<TreePath, D::Error> {
    TreePath::new(get_bytes::<D, Vec<u8>>(deserializer)?).map_err(de::Error::custom)
}

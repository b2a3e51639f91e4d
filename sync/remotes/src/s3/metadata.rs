//! What S3 stores about an object. Types, modes and owners are `mode` (with the type bits), `uid` and `gid`, in decimal.

use polyfs_mirror::{Attributes, Entry, Kind, Version};
use reqwest::header::HeaderMap;

use super::failure::{header, http_date};
use crate::support::kind_of;

const HEADERS: [&str; 3] = ["x-amz-meta-mode", "x-amz-meta-uid", "x-amz-meta-gid"];

/// The mirror's own metadata of an object: the values of [`HEADERS`].
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Metadata([Option<u32>; 3]);

impl Metadata {
    pub(super) fn new(kind: Kind, attributes: Attributes) -> Self {
        let mode = match kind {
            Kind::Symlink => Some(0o120_777),
            Kind::Directory => attributes.mode.map(|mode| mode | 0o040_000),
            _ => attributes.mode.map(|mode| mode | 0o100_000),
        };
        let (uid, gid) = attributes.owner.unzip();
        Self([mode, uid, gid])
    }

    pub(super) fn headers(self) -> Vec<(&'static str, String)> {
        let pairs = HEADERS.into_iter().zip(self.0);
        pairs
            .filter_map(|(name, value)| Some((name, value?.to_string())))
            .collect()
    }

    /// `mode:uid:gid`, with absent values empty.
    pub(super) fn summary(self) -> String {
        self.0
            .map(|number| number.map(|n| n.to_string()).unwrap_or_default())
            .join(":")
    }
}

/// An object as a HEAD request describes it.
pub(super) struct Object {
    pub size: u64,
    /// The ETag, as the server wrote it.
    pub tag: String,
    mtime_seconds: i64,
    pub metadata: Metadata,
    /// Servers that keep objects in a filesystem also answer for its directories.
    pub is_server_directory: bool,
}

impl Object {
    /// `None` if the size is missing.
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let size = header(headers, "content-length").parse().ok()?;
        Some(Self {
            size,
            tag: header(headers, "etag").to_owned(),
            mtime_seconds: http_date(header(headers, "last-modified")).unwrap_or(0),
            metadata: Metadata(HEADERS.map(|name| header(headers, name).parse().ok())),
            is_server_directory: size == 0
                && header(headers, "content-type").ends_with("-directory"),
        })
    }

    /// Whether another program stored it.
    pub(super) fn is_foreign(&self) -> bool {
        self.metadata == Metadata::default()
    }

    pub(super) fn entry(&self) -> Entry {
        let [mode, uid, gid] = self.metadata.0;
        Entry {
            kind: mode
                .map(kind_of)
                .filter(|&kind| kind == Kind::Symlink)
                .unwrap_or(Kind::File),
            attributes: Attributes {
                mode: mode.map(|mode| mode & 0o7777),
                owner: uid.zip(gid),
            },
            ..brief(self.size, &self.tag, self.mtime_seconds)
        }
    }
}

/// Servers differ in whether listings quote the ETag.
pub(super) fn version(tag: &str) -> Version {
    Version::of(tag.trim_matches('"').as_bytes())
}

/// What a listing shows.
pub(super) fn brief(size: u64, tag: &str, mtime_seconds: i64) -> Entry {
    Entry {
        mtime_ns: mtime_seconds.saturating_mul(1_000_000_000),
        ..Entry::new(Kind::File, size, version(tag))
    }
}

pub(super) fn directory() -> Entry {
    Entry::new(Kind::Directory, 0, Version::default())
}

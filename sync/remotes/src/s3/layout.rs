//! The keys of a tree below a prefix (docs/reference/format.md).

use std::io::{self, ErrorKind};

use anyhow::Context;
use polyfs_mirror::{CONTROL_DIR, TreePath};

use crate::support::{error, text};

pub(super) struct Layout {
    /// Empty, or ending in a slash.
    pub prefix: String,
}

/// The name under which the control directory holds what belongs to `path`.
pub(super) fn path_hash(path: &TreePath) -> String {
    blake3::hash(path.as_bytes()).to_hex()[..32].to_owned()
}

/// Fails unless every server stores and lists a key with these bytes as it is.
pub(super) fn portable(bytes: &[u8]) -> io::Result<&str> {
    let key = text(bytes)?;
    let refuse = |reason| Err(error(ErrorKind::InvalidFilename, reason));
    // SeaweedFS would store the object under another name, possibly outside the prefix.
    if key.contains('\\') {
        return refuse("some S3 servers turn a backslash in a name into a slash");
    }
    if key.contains(|c: char| c.is_ascii_control() || matches!(c, '\u{fffe}' | '\u{ffff}')) {
        return refuse("S3 listings cannot carry control characters in a name");
    }
    Ok(key)
}

impl Layout {
    pub(super) fn new(prefix: &str) -> anyhow::Result<Self> {
        let prefix = prefix.strip_prefix('/').unwrap_or(prefix);
        let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
        TreePath::new(prefix)
            .and_then(|_| portable(prefix.as_bytes()))
            .context("invalid S3 prefix")?;
        Ok(Self {
            prefix: if prefix.is_empty() {
                String::new()
            } else {
                format!("{prefix}/")
            },
        })
    }

    pub(super) fn key(&self, path: &TreePath) -> io::Result<String> {
        Ok(format!("{}{}", self.prefix, portable(path.as_bytes())?))
    }

    /// The start of the keys inside a directory.
    pub(super) fn contents(&self, dir: &TreePath) -> io::Result<String> {
        Ok(self.key(dir)? + if dir.is_root() { "" } else { "/" })
    }

    /// The start of the markers of a directory's subdirectories.
    pub(super) fn markers(&self, dir: &TreePath) -> String {
        format!("{}{CONTROL_DIR}/dirs/{}/", self.prefix, path_hash(dir))
    }

    pub(super) fn marker(&self, dir: &TreePath) -> io::Result<String> {
        Ok(self.markers(&dir.parent().unwrap_or_default()) + portable(dir.name())?)
    }

    /// The key of an empty object on which `If-Match` can be tried.
    pub(super) fn probe(&self) -> String {
        format!("{}{CONTROL_DIR}/probe", self.prefix)
    }

    /// The key of the progress of a multipart upload.
    pub(super) fn progress(&self, path: &TreePath) -> String {
        format!("{}{CONTROL_DIR}/uploads/{}", self.prefix, path_hash(path))
    }
}

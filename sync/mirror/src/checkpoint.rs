//! The progress of a large transfer, kept in the name of its temporary file (docs/reference/format.md).

use crate::{Entry, Hasher, TreePath, Version};

/// States that the first `length` bytes of a temporary file are durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    /// The [`path_key`] of the destination.
    pub path: u128,
    /// The [`version_key`] of the source that those bytes came from.
    pub version: u128,
    pub length: u64,
    /// The start of their hash.
    hash: u128,
}

pub(crate) fn path_key(path: &TreePath) -> u128 {
    u128::from_be_bytes(Version::of(path.as_bytes()).0)
}

pub(crate) fn version_key(source: &Entry) -> u128 {
    let parts: [&[u8]; 3] = [
        &source.version.0,
        &source.size.to_le_bytes(),
        &[source.stability as u8],
    ];
    u128::from_be_bytes(Version::of(&parts.concat()).0)
}

fn short_hash(prefix: &Hasher) -> u128 {
    u128::from_be_bytes(*prefix.finalize().first_chunk().expect("a hash is longer"))
}

impl Checkpoint {
    pub(crate) fn new(path: &TreePath, source: &Entry, prefix: &Hasher) -> Self {
        Self {
            path: path_key(path),
            version: version_key(source),
            length: prefix.count(),
            hash: short_hash(prefix),
        }
    }

    pub(crate) fn parse(name: &[u8]) -> Option<Self> {
        let mut fields = str::from_utf8(name).ok()?.splitn(4, '-');
        let mut next = || u128::from_str_radix(fields.next()?, 16).ok();
        let parsed = Self {
            path: next()?,
            version: next()?,
            length: next()?.try_into().ok()?,
            hash: next()?,
        };
        (parsed.name().as_bytes() == name).then_some(parsed)
    }

    pub(crate) fn name(&self) -> String {
        format!(
            "{:x}-{:x}-{:x}-{:x}",
            self.path, self.version, self.length, self.hash
        )
    }

    /// Whether `prefix` has seen exactly the durable bytes.
    pub(crate) fn matches(&self, prefix: &Hasher) -> bool {
        self.hash == short_hash(prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_holds_the_length_and_hash() {
        let checkpoint = Checkpoint::parse(b"a-b-3-6437b3ac38465133ffb63b75273a8db5").unwrap();
        assert_eq!(
            (checkpoint.path, checkpoint.version, checkpoint.length),
            (10, 11, 3)
        );
        for (prefix, matches) in [(b"abc", true), (b"abd", false)] {
            let mut hasher = Hasher::default();
            hasher.update(prefix);
            assert_eq!(checkpoint.matches(&hasher), matches);
        }
        for other in ["", "a", "a-b-3", "a-b-3-c-d", "a-b-03-c", "a-b-3-c.old"] {
            assert_eq!(Checkpoint::parse(other.as_bytes()), None, "{other}");
        }
    }
}

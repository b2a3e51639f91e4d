//! Paths inside a mirrored tree.

use std::{cmp::Ordering, fmt, io, sync::Arc};

/// The directory at a tree's root that holds its identity, temporary files and trash. It is never mirrored.
pub const CONTROL_DIR: &str = ".polyfs-mirror";

/// The longest path, which also bounds the depth of a walk through a server that reports a cycle.
const MAX_PATH_BYTES: usize = 16 * 1024;

/// A relative path that cannot leave its tree: no component is empty, `.` or `..`, or contains NUL.
///
/// Paths sort by component, so a directory is followed directly by its descendants. `Display` escapes control
/// characters and invalid UTF-8.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct TreePath(Arc<[u8]>);

impl TreePath {
    /// The root, whose bytes are empty.
    #[must_use]
    pub fn root() -> Self {
        Self::default()
    }

    /// Parses components separated by `/`. Returns `InvalidFilename` if one is invalid.
    pub fn new(bytes: impl AsRef<[u8]>) -> io::Result<Self> {
        let bytes = bytes.as_ref();
        let valid = bytes.len() <= MAX_PATH_BYTES && bytes.split(|&b| b == b'/').all(is_name);
        if valid || bytes.is_empty() {
            Ok(Self(bytes.into()))
        } else {
            Err(invalid(bytes))
        }
    }

    /// Appends one component. Returns `InvalidFilename` if it is invalid.
    pub fn join(&self, name: impl AsRef<[u8]>) -> io::Result<Self> {
        let name = name.as_ref();
        if !is_name(name) || self.0.len() + name.len() >= MAX_PATH_BYTES {
            return Err(invalid(name));
        }
        let separator: &[u8] = if self.is_root() { b"" } else { b"/" };
        Ok(Self([self.as_bytes(), separator, name].concat().into()))
    }

    /// The components, separated by `/`.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Whether the path has no components.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// The components, from the root down.
    pub fn components(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.0.split(|&b| b == b'/').filter(|name| !name.is_empty())
    }

    /// The last component; empty for the root.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        self.components().next_back().unwrap_or_default()
    }

    /// The containing directory; `None` for the root.
    #[must_use]
    pub fn parent(&self) -> Option<Self> {
        let end = self.0.iter().rposition(|&b| b == b'/').unwrap_or(0);
        (!self.is_root()).then(|| Self(self.0[..end].into()))
    }

    /// The parent, its parent and so on, ending with the root.
    pub fn ancestors(&self) -> impl Iterator<Item = Self> + use<> {
        std::iter::successors(self.parent(), Self::parent)
    }

    /// Whether the path is `ancestor` or lies below it.
    #[must_use]
    pub fn starts_with(&self, ancestor: &Self) -> bool {
        let rest = self.0.strip_prefix(ancestor.as_bytes());
        ancestor.is_root() || matches!(rest, Some([] | [b'/', ..]))
    }

    /// Whether the path is [`CONTROL_DIR`], in any case, or lies below it.
    #[must_use]
    pub fn is_control(&self) -> bool {
        self.components()
            .next()
            .is_some_and(|top| top.eq_ignore_ascii_case(CONTROL_DIR.as_bytes()))
    }

    /// A range bound that sorts after all descendants and before the next sibling. It is not a valid path.
    pub(crate) fn subtree_end(&self) -> Self {
        Self([self.as_bytes(), b"\0"].concat().into())
    }
}

fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0)
}

fn invalid(bytes: &[u8]) -> io::Error {
    let message = format!("invalid name \"{}\"", bytes.escape_ascii());
    io::Error::new(io::ErrorKind::InvalidFilename, message)
}

impl Ord for TreePath {
    fn cmp(&self, other: &Self) -> Ordering {
        match self.0.iter().zip(other.0.iter()).find(|(a, b)| a != b) {
            Some((&a, &b)) => (a != b'/', a).cmp(&(b != b'/', b)),
            None => self.0.len().cmp(&other.0.len()),
        }
    }
}

impl PartialOrd for TreePath {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for TreePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&if self.is_root() {
            ".".to_owned()
        } else {
            printable(&self.0)
        })
    }
}

impl fmt::Debug for TreePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

/// Escapes control characters and invalid UTF-8, for terminals and logs.
#[must_use]
pub fn printable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_control() {
                text.extend(c.escape_default());
            } else {
                text.push(c);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_cannot_leave_the_tree() {
        for bad in ["/a", "a/", "a//b", "..", "a/../b", "./a", "a\0"] {
            assert!(TreePath::new(bad).is_err(), "{bad}");
        }
        assert!(TreePath::root().join("a/b").is_err());
    }

    #[test]
    fn descendants_follow_their_directory() {
        let [a, child, sibling] = ["a", "a/z", "a\x01"].map(|p| TreePath::new(p).unwrap());
        assert!([&a, &child, &a.subtree_end(), &sibling].is_sorted());
        assert!(child.starts_with(&a) && !sibling.starts_with(&a));
    }

    #[test]
    fn display_escapes_what_a_terminal_would_interpret() {
        let path = TreePath::new(b"\xc3\xa9\n\x1b\xff").unwrap();
        assert_eq!(path.to_string(), r"é\n\u{1b}\xff");
    }
}

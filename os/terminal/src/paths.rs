//! Local paths.

use std::path::{Component, Path, PathBuf};

/// Resolves the symbolic links in the part of `path` that exists, and appends the rest.
pub fn real(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    for known in path.ancestors() {
        let (Ok(found), Ok(rest)) = (known.canonicalize(), path.strip_prefix(known)) else {
            continue;
        };
        let mut whole = found;
        for part in rest.components() {
            match part {
                Component::ParentDir => drop(whole.pop()),
                part => whole.push(part),
            }
        }
        return whole;
    }
    path
}

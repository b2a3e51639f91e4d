//! Extended attributes and POSIX ACLs of the reference filesystem. Unlike PolyFS, it rewrites an ACL at each chmod.

use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::XattrMode;

use super::node::Node;

const ACCESS: &[u8] = b"system.posix_acl_access";
const DEFAULT: &[u8] = b"system.posix_acl_default";

/// The offset of the permissions in the entry with this tag.
fn find(acl: &[u8], tag: u8) -> Option<usize> {
    (6..acl.len()).step_by(8).find(|at| acl[at - 2] == tag)
}

fn mask(acl: &[u8]) -> Option<usize> {
    find(acl, 0x10)
}

/// The offsets of the permissions that mirror the mode, with their shifts.
fn classes(acl: &[u8]) -> impl Iterator<Item = (usize, u16)> + use<> {
    [
        find(acl, 0x01),
        mask(acl).or(find(acl, 0x04)),
        find(acl, 0x20),
    ]
    .into_iter()
    .flatten()
    .zip([6, 3, 0])
}

pub(super) fn set(
    node: &mut Node,
    name: &Name,
    value: &[u8],
    mode: XattrMode,
) -> Result<(), FsError> {
    match (mode, node.xattrs.contains_key(name)) {
        _ if name == ACCESS => set_access(node, value, 0o777),
        _ if name == DEFAULT && node.kind != FileKind::Directory => return Err(FsError::Access),
        (XattrMode::Create, true) => return Err(FsError::Exists),
        (XattrMode::Replace, false) => return Err(FsError::NoData),
        _ => drop(node.xattrs.insert(name.clone(), value.to_vec())),
    }
    Ok(())
}

pub(super) fn remove(node: &mut Node, name: &Name) -> Result<(), FsError> {
    let succeeds = node.xattrs.remove(name).is_some() || name == ACCESS || name == DEFAULT;
    succeeds.then_some(()).ok_or(FsError::NoData)
}

fn set_access(node: &mut Node, acl: &[u8], limit: u16) {
    match mask(acl) {
        Some(_) => node.xattrs.insert(ACCESS.to_vec(), acl.to_vec()),
        None => node.xattrs.remove(ACCESS),
    };
    let bits: u16 = classes(acl)
        .map(|(at, shift)| u16::from(acl[at]) << shift)
        .sum();
    chmod(node, (node.mode & 0o7000) | (bits & limit));
}

pub(super) fn chmod(node: &mut Node, mode: u16) {
    node.mode = mode;
    if let Some(acl) = node.xattrs.get_mut(ACCESS) {
        for (at, shift) in classes(acl) {
            acl[at] = (mode >> shift).to_le_bytes()[0] & 7;
        }
    }
}

pub(super) fn inherit(node: &mut Node, directory: &Node) {
    if let Some(acl) = directory.xattrs.get(DEFAULT)
        && node.kind != FileKind::Symlink
    {
        set_access(node, acl, node.mode);
        if node.kind == FileKind::Directory {
            node.xattrs.insert(DEFAULT.to_vec(), acl.clone());
        }
    }
}

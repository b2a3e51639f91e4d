//! POSIX access control lists (acl(5)) in the format of Linux's extended attributes. The kernel enforces them.
//!
//! The inode's mode is authoritative for the owner, group-class and other entries of an access ACL: they are filled in
//! when the ACL is read. So chmod changes one record, and the two cannot disagree.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::limits::XATTR_VALUE_BYTES_MAX;

const HEADER: [u8; 4] = 2_u32.to_le_bytes();
const OWNER: u8 = 0x01;
const USER: u8 = 0x02;
const OWNING_GROUP: u8 = 0x04;
const GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHER: u8 = 0x20;

/// One of an inode's two ACLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AclKind {
    /// Governs access to the inode.
    Access,
    /// Is inherited by inodes created in a directory.
    Default,
}

impl AclKind {
    /// The ACL that an extended attribute holds, if any.
    #[must_use]
    pub fn of_xattr(name: &[u8]) -> Option<Self> {
        [Self::Access, Self::Default]
            .into_iter()
            .find(|kind| kind.xattr() == name)
    }

    /// The name of its extended attribute.
    #[must_use]
    pub const fn xattr(self) -> &'static [u8] {
        match self {
            Self::Access => b"system.posix_acl_access",
            Self::Default => b"system.posix_acl_default",
        }
    }

    /// The bit, above [`MODE_ALL`](crate::attr::MODE_ALL), that is set in the mode of an inode with this ACL.
    /// It spares a request for inodes without one.
    #[must_use]
    pub const fn flag(self) -> u16 {
        match self {
            Self::Access => 0o1_0000,
            Self::Default => 0o2_0000,
        }
    }
}

/// A valid ACL. Each entry is a tag (2 bytes), permissions (2) and a user or group ID (4), all little endian.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Acl(Vec<[u8; 8]>);

impl Acl {
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (entries, rest) = bytes.strip_prefix(&HEADER)?.as_chunks::<8>();
        let count = |tag| entries.iter().filter(|entry| entry[0] == tag).count();
        let named = count(USER) + count(GROUP);
        let is_valid = rest.is_empty()
            && bytes.len() <= XATTR_VALUE_BYTES_MAX
            && entries
                .iter()
                .all(|entry| matches!(entry, [_, 0, 0..=7, 0, ..]))
            && entries.is_sorted_by_key(|entry| entry[0])
            && [OWNER, OWNING_GROUP, OTHER].map(count) == [1; 3]
            && (named.min(1)..=1).contains(&count(MASK))
            && entries.len() == 3 + named + count(MASK);
        is_valid.then(|| Self(entries.to_vec()))
    }

    /// Whether it says more than a mode can.
    pub const fn is_extended(&self) -> bool {
        self.0.len() > 3
    }

    /// The entries that mirror the mode, with their shifts. The last but one is the mask or, without one, the owning group.
    const fn classes(&self) -> [(usize, u16); 3] {
        [(0, 6), (self.0.len() - 2, 3), (self.0.len() - 1, 0)]
    }

    /// The nine permission bits that it implies.
    pub fn permissions(&self) -> u16 {
        self.classes()
            .into_iter()
            .map(|(at, shift)| u16::from(self.0[at][2]) << shift)
            .sum()
    }

    /// Its encoding as the access ACL of an inode with this mode.
    pub fn with_mode(mut self, mode: u16) -> Bytes {
        for (at, shift) in self.classes() {
            self.0[at][2..4].copy_from_slice(&((mode >> shift) & 7).to_le_bytes());
        }
        [&HEADER[..], self.0.as_flattened()].concat().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(tags: &[u8]) -> Vec<u8> {
        let entries = tags.iter().flat_map(|tag| [*tag, 0, 5, 0, 0, 0, 0, 0]);
        HEADER.into_iter().chain(entries).collect()
    }

    #[test]
    fn malformed_acls_are_rejected() {
        let valid = encoded(&[OWNER, USER, OWNING_GROUP, GROUP, MASK, OTHER]);
        assert_eq!(Acl::parse(&valid).unwrap().permissions(), 0o555);
        assert!((0..valid.len()).all(|len| Acl::parse(&valid[..len]).is_none()));
        for tags in [
            &[OWNER, USER, OWNING_GROUP, OTHER][..],
            &[OWNING_GROUP, OWNER, OTHER],
            &[OWNER, OWNING_GROUP, MASK, MASK, OTHER],
            &[OWNER, OWNING_GROUP, OTHER, 0x40],
        ] {
            assert!(Acl::parse(&encoded(tags)).is_none(), "{tags:?}");
        }
    }
}

//! POSIX access control lists (acl(5)) in the format of Linux's extended attributes. The kernel enforces them.
//!
//! The inode's mode is authoritative for the owner, group-class and other entries of an access ACL: they are filled in
//! when the ACL is read. So chmod changes one record, and the two cannot disagree.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::limits::XATTR_VALUE_BYTES_MAX;

const HEADER: [u8; 4] = 2_u32.to_le_bytes();
const ENTRY_BYTES: usize = 8;

/// The tag of the owner's entry.
pub const OWNER: u16 = 0x01;
/// The tag of a named user's entry.
pub const USER: u16 = 0x02;
/// The tag of the owning group's entry.
pub const OWNING_GROUP: u16 = 0x04;
/// The tag of a named group's entry.
pub const GROUP: u16 = 0x08;
/// The tag of the entry that limits named users and all groups.
pub const MASK: u16 = 0x10;
/// The tag of the entry for all other users.
pub const OTHER: u16 = 0x20;
/// The ID in an entry that names no user or group.
pub const NO_ID: u32 = u32::MAX;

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

/// One entry of an ACL. Entries sort in the order that the kernel requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The kind of entry, such as [`OWNER`].
    pub tag: u16,
    /// The ID of a named user or group.
    pub id: u32,
    /// Read (4), write (2) and execute (1).
    pub permissions: u16,
}

/// The entries of an ACL that need not be valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entries(pub Vec<Entry>);

impl Entries {
    /// The complete entries in an extended attribute, or none if its version is unknown.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        let (entries, _) = bytes.strip_prefix(&HEADER).unwrap_or_default().as_chunks();
        let decode = |&[t0, t1, p0, p1, id @ ..]: &[u8; ENTRY_BYTES]| Entry {
            tag: u16::from_le_bytes([t0, t1]),
            permissions: u16::from_le_bytes([p0, p1]),
            id: u32::from_le_bytes(id),
        };
        Self(entries.iter().map(decode).collect())
    }

    /// The value of the extended attribute.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = HEADER.to_vec();
        for entry in &self.0 {
            bytes.extend_from_slice(&entry.tag.to_le_bytes());
            bytes.extend_from_slice(&entry.permissions.to_le_bytes());
            bytes.extend_from_slice(&entry.id.to_le_bytes());
        }
        bytes
    }

    /// The three permission bits of each entry with this tag.
    pub fn permissions(&self, tag: u16) -> impl Iterator<Item = u16> {
        let entries = self.0.iter().filter(move |entry| entry.tag == tag);
        entries.map(|entry| entry.permissions & 7)
    }

    /// Whether an entry has this tag.
    #[must_use]
    pub fn has(&self, tag: u16) -> bool {
        self.permissions(tag).next().is_some()
    }

    /// The tags of the entries that the mode shows, with their shifts.
    fn classes(&self) -> [(u16, u16); 3] {
        let group = if self.has(MASK) { MASK } else { OWNING_GROUP };
        [(OWNER, 6), (group, 3), (OTHER, 0)]
    }

    /// The nine permission bits that the entries imply. A missing entry grants nothing.
    #[must_use]
    pub fn mode(&self) -> u16 {
        let bits = |(tag, shift)| self.permissions(tag).next().unwrap_or(0) << shift;
        self.classes().into_iter().map(bits).sum()
    }

    /// Changes the entries as chmod does.
    pub fn set_mode(&mut self, mode: u16) {
        for (tag, shift) in self.classes() {
            for entry in self.0.iter_mut().filter(|entry| entry.tag == tag) {
                entry.permissions = (mode >> shift) & 7;
            }
        }
    }
}

/// A valid ACL.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Acl(Entries);

impl Acl {
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > XATTR_VALUE_BYTES_MAX {
            return None;
        }
        let entries = Entries::decode(bytes);
        let count = |tag| entries.permissions(tag).count();
        let named = count(USER) + count(GROUP);
        let is_valid = bytes.len() == HEADER.len() + entries.0.len() * ENTRY_BYTES
            && entries.0.iter().all(|entry| entry.permissions <= 7)
            && entries.0.is_sorted_by_key(|entry| entry.tag)
            && [OWNER, OWNING_GROUP, OTHER].map(count) == [1; 3]
            && (named.min(1)..=1).contains(&count(MASK))
            && entries.0.len() == 3 + named + count(MASK);
        is_valid.then_some(Self(entries))
    }

    /// Whether it says more than a mode can.
    pub const fn is_extended(&self) -> bool {
        self.0.0.len() > 3
    }

    /// The nine permission bits that it implies.
    pub fn permissions(&self) -> u16 {
        self.0.mode()
    }

    /// Its encoding as the access ACL of an inode with this mode.
    pub fn with_mode(mut self, mode: u16) -> Bytes {
        self.0.set_mode(mode);
        self.0.encode().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(tags: &[u16]) -> Vec<u8> {
        let entries = tags.iter().flat_map(|tag| [*tag, 5, 0, 0]);
        HEADER
            .into_iter()
            .chain(entries.flat_map(u16::to_le_bytes))
            .collect()
    }

    #[test]
    fn an_entry_has_the_kernels_layout() {
        let bytes = [2, 0, 0, 0, 8, 0, 6, 0, 1, 2, 3, 4];
        let entries = Entries::decode(&bytes);
        assert_eq!(
            entries.0,
            [Entry {
                tag: GROUP,
                id: 0x0403_0201,
                permissions: 6
            }]
        );
        assert_eq!(entries.encode(), bytes);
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
            &[OWNER, OWNING_GROUP, 0x100 | OTHER],
        ] {
            assert!(Acl::parse(&encoded(tags)).is_none(), "{tags:?}");
        }
    }
}

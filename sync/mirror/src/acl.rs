//! Adapts a POSIX ACL to a copy with another mode or group, or on a target without ACLs.

use polyfs_schema::acl::{AclKind, Entries, GROUP, MASK, NO_ID, OWNING_GROUP, USER};

/// The extended attribute with an inode's own ACL.
pub(crate) const ACCESS: &[u8] = AclKind::Access.xattr();
/// The extended attribute with the ACL that a directory passes to new inodes.
pub(crate) const DEFAULT: &[u8] = AclKind::Default.xattr();

/// An ACL as a tree reports it. A malformed one has no entries, and so grants nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Acl(Entries);

impl Acl {
    pub(crate) fn parse(bytes: &[u8]) -> Self {
        Self(Entries::decode(bytes))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        self.0.encode()
    }

    /// Whether it says more than a mode can.
    pub(crate) fn is_extended(&self) -> bool {
        self.0.has(MASK)
    }

    fn permissions(&self, tag: u16) -> impl Iterator<Item = u32> {
        self.0.permissions(tag).map(u32::from)
    }

    /// The nine permission bits that it implies.
    pub(crate) fn mode(&self) -> u32 {
        self.0.mode().into()
    }

    /// The ACL after a chmod. IDs that mean nothing are made uniform, so that equal ACLs have equal bytes.
    pub(crate) fn with_mode(mut self, mode: u32) -> Self {
        self.0.set_mode((mode & 0o777) as u16);
        for entry in &mut self.0.0 {
            if !matches!(entry.tag, USER | GROUP) {
                entry.id = NO_ID;
            }
        }
        self
    }

    /// The ACL and mode for an inode of another group, whose members get no more than others or a named group.
    pub(crate) fn for_other_group(mut self, mode: u32) -> (Self, u32) {
        let own = self.permissions(OWNING_GROUP).next().unwrap_or(0);
        let least = self
            .permissions(GROUP)
            .fold(own & mode, |all, one| all & one);
        for entry in self.0.0.iter_mut().filter(|it| it.tag == OWNING_GROUP) {
            entry.permissions = (least & 7) as u16;
        }
        let mode = mode & (0o7770 | (own & (mode >> 3)));
        (self.with_mode(mode), mode)
    }

    /// The widest mode that, without the ACL, grants nobody more than `mode` does with it.
    ///
    /// A named user then counts as the group or as others, and a named group's member as others.
    pub(crate) fn narrow(&self, mode: u32) -> u32 {
        let mask = (mode >> 3) & 7;
        let least = |tag| self.permissions(tag).fold(7, |all, one| all & one & mask);
        let group = self.permissions(OWNING_GROUP).next().unwrap_or(0) & least(USER);
        mode & (0o7700 | (group << 3) | (least(USER) & least(GROUP)))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use polyfs_schema::acl::{Entry, OTHER, OWNER};

    use super::*;

    /// The ACL of a file with `mode`, whose group has `group` and where user 7 has `named`.
    pub(crate) fn with_user(mode: u32, group: u8, named: u8) -> Vec<u8> {
        let entries = [
            (OWNER, 0),
            (USER, named),
            (OWNING_GROUP, group),
            (MASK, 0),
            (OTHER, 0),
        ];
        let entries = entries.map(|(tag, permissions)| Entry {
            tag,
            id: 7,
            permissions: permissions.into(),
        });
        Acl(Entries(entries.to_vec())).with_mode(mode).encode()
    }

    #[test]
    fn another_group_loses_its_entry_and_named_users_keep_theirs() {
        for (mode, group, expected, kept) in [
            (0o660, 6, 0o660, 0),
            (0o664, 6, 0o664, 4),
            (0o664, 0, 0o660, 0),
        ] {
            let (acl, mode) = Acl::parse(&with_user(mode, group, 6)).for_other_group(mode);
            assert_eq!(
                (acl.encode(), mode),
                (with_user(expected, kept, 6), expected)
            );
        }
    }

    #[test]
    fn a_mode_without_its_acl_grants_nobody_more() {
        for (mode, group, named, expected) in [
            (0o660, 0, 6, 0o600),
            (0o664, 4, 6, 0o644),
            (0o644, 4, 0, 0o600),
            (0o2755, 7, 7, 0o2755),
        ] {
            let acl = Acl::parse(&with_user(mode, group, named));
            assert_eq!((acl.mode(), acl.narrow(mode)), (mode & 0o777, expected));
        }
        assert_eq!(Acl::parse(b"damaged").narrow(0o660), 0o600);
    }
}

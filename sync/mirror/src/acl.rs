//! POSIX ACLs in the format of Linux's extended attributes (acl(5)).

/// The extended attribute with an inode's own ACL.
pub(crate) const ACCESS: &[u8] = b"system.posix_acl_access";
/// The extended attribute with the ACL that a directory passes to new inodes.
pub(crate) const DEFAULT: &[u8] = b"system.posix_acl_default";

const HEADER: [u8; 4] = 2_u32.to_le_bytes();
const OWNER: u8 = 0x01;
const USER: u8 = 0x02;
const OWNING_GROUP: u8 = 0x04;
const GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHER: u8 = 0x20;

/// Entries of a tag (2 bytes), permissions (2) and an ID (4). A malformed ACL has none, and so grants nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Acl(Vec<[u8; 8]>);

impl Acl {
    pub(crate) fn parse(bytes: &[u8]) -> Self {
        let entries = bytes.strip_prefix(&HEADER).unwrap_or_default();
        Self(entries.as_chunks().0.to_vec())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [&HEADER[..], self.0.as_flattened()].concat()
    }

    /// Whether it says more than a mode can.
    pub(crate) fn is_extended(&self) -> bool {
        self.permissions(MASK).next().is_some()
    }

    fn permissions(&self, tag: u8) -> impl Iterator<Item = u32> {
        let entries = self.0.iter().filter(move |entry| entry[0] == tag);
        entries.map(|entry| u32::from(entry[2] & 7))
    }

    /// The tags of the entries that the mode shows, with their shifts.
    fn classes(&self) -> [(u8, u32); 3] {
        let group = if self.is_extended() {
            MASK
        } else {
            OWNING_GROUP
        };
        [(OWNER, 6), (group, 3), (OTHER, 0)]
    }

    /// The nine permission bits that it implies.
    pub(crate) fn mode(&self) -> u32 {
        let bits = |(tag, shift)| self.permissions(tag).next().unwrap_or(0) << shift;
        self.classes().into_iter().map(bits).sum()
    }

    /// The ACL after a chmod. IDs that mean nothing are made uniform, so that equal ACLs have equal bytes.
    pub(crate) fn with_mode(mut self, mode: u32) -> Self {
        let classes = self.classes();
        for entry in &mut self.0 {
            if let Some((_, shift)) = classes.iter().find(|(tag, _)| *tag == entry[0]) {
                entry[2] = (mode >> shift).to_le_bytes()[0] & 7;
            }
            if !matches!(entry[0], USER | GROUP) {
                entry[4..].fill(0xff);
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
        for entry in self.0.iter_mut().filter(|it| it[0] == OWNING_GROUP) {
            entry[2] = least.to_le_bytes()[0];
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
        let entries = entries.map(|(tag, permissions)| [tag, 0, permissions, 0, 7, 0, 0, 0]);
        Acl(entries.to_vec()).with_mode(mode).encode()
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

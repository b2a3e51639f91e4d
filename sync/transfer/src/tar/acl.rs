//! Converts ACLs between the text of acl(5), which archives hold, and Linux's extended attributes.

use std::io;

use nix::unistd::{Group, User};
use polyfs_schema::acl::{Entries, Entry, GROUP, MASK, NO_ID, OTHER, OWNER, OWNING_GROUP, USER};

use crate::error::invalid;

/// What a name in an ACL refers to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Principal {
    User,
    Group,
}

/// Looks up the ID of a name.
pub(super) type Resolver = fn(Principal, &str) -> Option<u32>;

pub(super) fn resolve_locally(principal: Principal, name: &str) -> Option<u32> {
    match principal {
        Principal::User => Some(User::from_name(name).ok()??.uid.as_raw()),
        Principal::Group => Some(Group::from_name(name).ok()??.gid.as_raw()),
    }
}

/// Encodes the text of an ACL. The caller checks that the result is complete.
pub(super) fn from_text(text: &[u8], resolve: Resolver) -> io::Result<Vec<u8>> {
    let text = String::from_utf8_lossy(text);
    let lines = text.lines().filter_map(|line| line.split('#').next());
    let items = lines.flat_map(|line| line.split(',')).map(str::trim);
    let mut entries = items
        .filter(|item| !item.is_empty())
        .map(|item| parse_entry(item, resolve))
        .collect::<io::Result<_>>()
        .map(Entries)?;
    if (entries.has(USER) || entries.has(GROUP)) && !entries.has(MASK) {
        let limited = entries
            .0
            .iter()
            .filter(|it| !matches!(it.tag, OWNER | OTHER));
        let permissions = limited.fold(0, |all, it| all | it.permissions);
        entries.0.push(Entry {
            tag: MASK,
            id: NO_ID,
            permissions,
        });
    }
    entries.0.sort_unstable();
    Ok(entries.encode())
}

/// Libarchive and star append the ID to an entry with a name.
fn parse_entry(item: &str, resolve: Resolver) -> io::Result<Entry> {
    let malformed = || invalid(format!("the ACL entry {item:?} is malformed"));
    let fields: Vec<&str> = item.trim_start_matches("default:").split(':').collect();
    let (tag, name, letters) = match fields[..] {
        [tag, letters] => (tag, "", letters),
        [tag, name, letters] | [tag, _, letters, name] => (tag, name, letters),
        _ => return Err(malformed()),
    };
    let id = |principal| {
        let id = name.parse().ok().or_else(|| resolve(principal, name));
        id.ok_or_else(|| {
            invalid(format!(
                "an ACL names {name:?}, which this host does not know; create the archive with `tar --xattrs`, which stores IDs"
            ))
        })
    };
    let (tag, id) = match (tag, name) {
        ("user" | "u", "") => (OWNER, NO_ID),
        ("user" | "u", _) => (USER, id(Principal::User)?),
        ("group" | "g", "") => (OWNING_GROUP, NO_ID),
        ("group" | "g", _) => (GROUP, id(Principal::Group)?),
        ("mask" | "m", "") => (MASK, NO_ID),
        ("other" | "o", "") => (OTHER, NO_ID),
        _ => return Err(malformed()),
    };
    let permissions = letters.chars().try_fold(0, |all, letter| match letter {
        'r' => Some(all | 4),
        'w' => Some(all | 2),
        'x' => Some(all | 1),
        '-' => Some(all),
        _ => None,
    });
    Ok(Entry {
        tag,
        id,
        permissions: permissions.ok_or_else(malformed)?,
    })
}

/// The text of a valid ACL, with numeric IDs.
pub(super) fn to_text(encoded: &[u8]) -> String {
    let item = |Entry {
                    tag,
                    id,
                    permissions,
                }| {
        let subject = match tag {
            OWNER => "user:".into(),
            USER => format!("user:{id}"),
            OWNING_GROUP => "group:".into(),
            GROUP => format!("group:{id}"),
            MASK => "mask:".into(),
            _ => "other:".into(),
        };
        let letters = [(4, 'r'), (2, 'w'), (1, 'x')]
            .map(|(bit, letter)| if permissions & bit == 0 { '-' } else { letter });
        format!("{subject}:{}", String::from_iter(letters))
    };
    Vec::from_iter(Entries::decode(encoded).0.into_iter().map(item)).join(",")
}

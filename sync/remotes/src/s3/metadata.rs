//! Types, modes and owners as object metadata: `mode` (with the type bits), `uid` and `gid`, in decimal.

use object_store::{Attribute, GetResult, ObjectMeta};
use polyfs_mirror::{Attributes, Entry, Kind, Version};

use crate::support::kind_of;

const NAMES: [&str; 3] = ["mode", "uid", "gid"];

pub(super) fn encode(kind: Kind, attributes: Attributes) -> object_store::Attributes {
    let mode = match kind {
        Kind::Symlink => Some(0o120_777),
        Kind::Directory => attributes.mode.map(|mode| mode | 0o040_000),
        _ => attributes.mode.map(|mode| mode | 0o100_000),
    };
    let (uid, gid) = attributes.owner.unzip();
    NAMES
        .into_iter()
        .zip([mode, uid, gid])
        .filter_map(|(name, value)| Some((Attribute::Metadata(name.into()), value?.to_string())))
        .collect()
}

fn numbers(metadata: &object_store::Attributes) -> [Option<u32>; 3] {
    NAMES.map(|name| {
        metadata
            .get(&Attribute::Metadata(name.into()))?
            .parse()
            .ok()
    })
}

/// `mode:uid:gid`, with absent values empty.
pub(super) fn summary(metadata: &object_store::Attributes) -> String {
    numbers(metadata)
        .map(|number| number.map(|n| n.to_string()).unwrap_or_default())
        .join(":")
}

/// Servers differ in whether listings quote the ETag.
pub(super) fn version(tag: Option<&str>) -> Version {
    Version::of(tag.unwrap_or_default().trim_matches('"').as_bytes())
}

/// What a listing shows.
pub(super) fn brief(object: &ObjectMeta) -> Entry {
    let mtime_ns = object
        .last_modified
        .timestamp()
        .saturating_mul(1_000_000_000);
    Entry {
        mtime_ns,
        ..Entry::new(Kind::File, object.size, version(object.e_tag.as_deref()))
    }
}

pub(super) fn full(object: &GetResult) -> Entry {
    let [mode, uid, gid] = numbers(&object.attributes);
    let kind = mode
        .map(kind_of)
        .filter(|&kind| kind == Kind::Symlink)
        .unwrap_or(Kind::File);
    Entry {
        kind,
        attributes: Attributes {
            mode: mode.map(|mode| mode & 0o7777),
            owner: uid.zip(gid),
        },
        ..brief(&object.meta)
    }
}

/// Servers that keep objects in a filesystem also answer for its directories.
pub(super) fn is_server_directory(object: &GetResult) -> bool {
    object.meta.size == 0
        && object
            .attributes
            .get(&Attribute::ContentType)
            .is_some_and(|value| value.ends_with("-directory"))
}

//! The metadata of removed directories, kept beside the trash so that undeleted files are as private as before.

use std::{
    io::{self, Read},
    time::Duration,
};

use crate::{
    Attributes, Remote, TreePath, Upload, Xattrs, access::Access, base::format::Field,
    checkpoint::path_key, trash::GROUP_SECONDS, tree::Tree,
};

/// The label of the trash directories that hold these notes.
pub(crate) const LABEL: &str = "directories";
const MAGIC: &[u8; 8] = b"PFSMDIR\x01";
const NOTE_BYTES_MAX: u64 = 1 << 20;

pub(crate) fn note_name(dir: &TreePath) -> String {
    format!("{:x}", path_key(dir))
}

fn encode(access: &Access) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    (access.attributes.mode, access.attributes.owner).put(&mut out);
    for (name, value) in &access.xattrs {
        name.put(&mut out);
        value.put(&mut out);
    }
    out
}

/// Parses the note about a removed directory (docs/reference/format.md).
#[must_use]
pub fn parse_directory_note(bytes: &[u8]) -> Option<(Attributes, Xattrs)> {
    let mut input = bytes.strip_prefix(MAGIC)?;
    let (mode, owner): (Option<u32>, _) = Field::take(&mut input)?;
    let mut xattrs = Xattrs::new();
    while !input.is_empty() {
        xattrs.insert(Field::take(&mut input)?, Field::take(&mut input)?);
    }
    Some((
        Attributes {
            mode: mode.map(|it| it & 0o7777),
            owner,
        },
        xattrs,
    ))
}

/// Notes a directory that is being removed at `now`, since the Unix epoch.
pub(crate) fn write(tree: &Tree, now: Duration, dir: &TreePath, access: &Access) -> io::Result<()> {
    let seconds = now.as_secs() - now.as_secs() % GROUP_SECONDS;
    let path = tree
        .trash_dir
        .join(format!("{LABEL}-{seconds}.000000000"))?
        .join(note_name(dir))?;
    tree.prepare_parents(&path)?;
    let bytes = encode(&access.carried());
    let existing = if tree.is_staged() {
        None
    } else {
        tree.remote.stat(&path)?
    };
    let upload = Upload {
        replaces: existing.map(|it| it.version),
        ..Upload::file(bytes.len() as u64)
    };
    tree.remote.write(&path, &upload, &mut &bytes[..])?;
    tree.mark_unsynced(&path);
    Ok(())
}

/// A damaged note makes its directory private.
pub(crate) fn read(remote: &dyn Remote, note: &TreePath) -> io::Result<Access> {
    let mut bytes = Vec::new();
    if let Some(entry) = remote.stat(note)? {
        remote
            .read(note, &entry, 0)?
            .take(NOTE_BYTES_MAX)
            .read_to_end(&mut bytes)?;
    }
    let private = Attributes {
        mode: Some(0o700),
        owner: None,
    };
    let (attributes, xattrs) = parse_directory_note(&bytes).unwrap_or((private, Xattrs::new()));
    Ok(Access { attributes, xattrs })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let golden =
            b"PFSMDIR\x01\x01\xe8\x01\0\0\x01\x03\0\0\0\x04\0\0\0\x06\0\0\0user.a\x01\0\0\0b";
        let attributes = Attributes {
            mode: Some(0o750),
            owner: Some((3, 4)),
        };
        let xattrs = Xattrs::from([(b"user.a".to_vec(), b"b".to_vec())]);
        assert_eq!(
            parse_directory_note(golden),
            Some((attributes, xattrs.clone()))
        );
        assert_eq!(encode(&Access { attributes, xattrs }), golden);
        assert_eq!(parse_directory_note(&golden[..golden.len() - 1]), None);
    }
}

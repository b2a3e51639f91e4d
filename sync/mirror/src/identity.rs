//! The identity file, which distinguishes a tree from an empty mount point or another disk.

use std::{
    fmt,
    io::{self, ErrorKind, Read},
};

use crate::{
    Attributes, Kind, Remote, Rename, Upload, Writes,
    tree::{control_dir, ensure_dir},
};

const FILE: &str = "id";
const PREFIX: &str = "polyfs-mirror 1 ";

/// A tree's random, permanent ID. It displays as 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity(pub [u8; 16]);

impl Identity {
    /// Parses the content of an identity file.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let digits = str::from_utf8(bytes)
            .ok()?
            .trim_end()
            .strip_prefix(PREFIX)?;
        let number = u128::from_str_radix(digits, 16)
            .ok()
            .filter(|_| digits.len() == 32)?;
        Some(Self(number.to_be_bytes()))
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// Reads a tree's identity, if it has one. Returns `InvalidData` for a damaged file.
pub fn read(remote: &dyn Remote) -> io::Result<Option<Identity>> {
    let path = control_dir().join(FILE)?;
    let Some(entry) = remote.stat(&path)? else {
        return Ok(None);
    };
    let mut bytes = Vec::new();
    if entry.kind == Kind::File {
        remote
            .read(&path, &entry, 0)?
            .take(256)
            .read_to_end(&mut bytes)?;
    }
    let damaged = || format!("the identity file {path} is damaged, or needs a newer polyfs");
    Identity::parse(&bytes)
        .map(Some)
        .ok_or_else(|| io::Error::new(ErrorKind::InvalidData, damaged()))
}

/// Reads a tree's identity, after creating it if there is none. The result is durable. The root must exist.
pub fn ensure(remote: &dyn Remote) -> io::Result<Identity> {
    if read(remote)?.is_none() {
        match create(remote) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            result => result?,
        }
    }
    remote.sync(&[control_dir(), control_dir().join(FILE)?])?;
    read(remote)?.ok_or_else(|| {
        io::Error::other("the new identity file is not visible; the target may hide dot files")
    })
}

fn create(remote: &dyn Remote) -> io::Result<()> {
    let (path, identity) = (control_dir().join(FILE)?, Identity(rand::random()));
    let text = format!("{PREFIX}{identity}\n");
    let attributes = Attributes {
        mode: Some(0o644),
        owner: None,
    };
    let upload = Upload {
        attributes,
        ..Upload::file(text.len() as u64)
    };
    ensure_dir(remote, &control_dir())?;
    if remote.capabilities().writes != Writes::Staged {
        return remote.write(&path, &upload, &mut text.as_bytes()).map(drop);
    }
    let temporary = control_dir().join(format!("{FILE}-{identity}"))?;
    remote.write(&temporary, &upload, &mut text.as_bytes())?;
    remote.sync(std::slice::from_ref(&temporary))?;
    remote
        .rename(&temporary, &path, Rename::NoReplace)
        .inspect_err(|_| drop(remote.remove_file(&temporary)))
}

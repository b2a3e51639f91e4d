//! What the network remotes have in common.

use std::{
    fmt::Display,
    io::{self, ErrorKind, Read},
};

use polyfs_mirror::{Kind, TreePath, printable};
use tokio::runtime::{Builder, Runtime};

/// The runtime that drives one remote's connections while its callers block.
pub(crate) fn runtime() -> io::Result<Runtime> {
    // tokio panics if its worker is refused. The kernel frees the probe's PID just after the join.
    drop(polyfs_threads::spawn("mirror-io", || ())?.join());
    std::thread::sleep(std::time::Duration::from_millis(1));
    Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("mirror-io")
        .enable_all()
        .build()
}

/// An error whose text may come from a server.
pub(crate) fn error(kind: ErrorKind, message: impl Display) -> io::Error {
    io::Error::new(kind, printable(message.to_string().trim_end().as_bytes()))
}

/// The client libraries take text, and decode a server's invalid bytes as U+FFFD, so that character is refused too.
pub(crate) fn text(bytes: &[u8]) -> io::Result<&str> {
    let text = str::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains(char::REPLACEMENT_CHARACTER));
    text.ok_or_else(|| {
        error(
            ErrorKind::InvalidFilename,
            "this target needs names in valid UTF-8",
        )
    })
}

/// The server's name for `path`.
pub(crate) fn below(root: &str, path: &TreePath) -> io::Result<String> {
    if path.is_root() {
        return Ok(root.to_owned());
    }
    Ok(format!(
        "{}/{}",
        root.trim_end_matches('/'),
        text(path.as_bytes())?
    ))
}

/// The type in an `st_mode`.
pub(crate) fn kind_of(mode: u32) -> Kind {
    match mode & 0o170_000 {
        0o100_000 => Kind::File,
        0o040_000 => Kind::Directory,
        0o120_000 => Kind::Symlink,
        _ => Kind::Special,
    }
}

/// A mode that neither locks the login user out nor makes a program run as that user.
pub(crate) fn safe_mode(mode: u32, kind: Kind) -> u32 {
    if kind == Kind::Directory {
        mode | 0o700
    } else {
        mode & 0o1777 | 0o400
    }
}

/// Reads `limit` bytes, or fewer at the end of the file.
pub(crate) fn read_up_to(content: &mut dyn Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut data = Vec::with_capacity(usize::try_from(limit).map_err(io::Error::other)?);
    content.take(limit).read_to_end(&mut data)?;
    Ok(data)
}

/// Turns `NotFound` into `None`.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Turns a refusal by the server into `None`, but keeps the errors that end a round.
pub(crate) fn unless_refused<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if !matches!(error.kind(), ErrorKind::NotConnected | ErrorKind::TimedOut) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

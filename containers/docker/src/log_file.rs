//! The plugin's log. Docker has no command that shows a plugin's output, so it goes to a file that the agent relays.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const ROTATE_BYTES: u64 = 8 << 20;

/// Redirects standard error to the file. If the file is large, it first becomes the only rotated one.
pub(crate) fn reopen(path: &Path) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|file| file.len() >= ROTATE_BYTES) {
        fs::rename(path, path.with_added_extension("1"))?;
    }
    let file = File::options().create(true).append(true).open(path)?;
    Ok(nix::unistd::dup2_stderr(file)?)
}

/// Follows the file across rotations, like `tail -F`.
pub(crate) struct Follower {
    path: PathBuf,
    file: Option<File>,
}

impl Follower {
    /// Starts at the current end of the file.
    pub(crate) fn new(path: PathBuf) -> io::Result<Self> {
        let mut file = File::open(&path).ok();
        if let Some(file) = &mut file {
            io::Seek::seek(file, io::SeekFrom::End(0))?;
        }
        Ok(Self { path, file })
    }

    /// Copies what was appended since the last call.
    pub(crate) fn relay(&mut self, output: &mut dyn Write) -> io::Result<()> {
        let current = File::open(&self.path)?;
        if let Some(file) = &mut self.file {
            io::copy(file, output)?;
            if file.metadata()?.ino() == current.metadata()?.ino() {
                return Ok(());
            }
        }
        io::copy(self.file.insert(current), output).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_new_line_is_relayed_once_across_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, "old\n").unwrap();
        let mut follower = Follower::new(path.clone()).unwrap();
        fs::write(&path, "old\none\n").unwrap();
        fs::rename(&path, dir.path().join("log.1")).unwrap();
        fs::write(&path, "two\n").unwrap();
        let mut output = Vec::new();
        follower.relay(&mut output).unwrap();
        follower.relay(&mut output).unwrap();
        assert_eq!(output, b"one\ntwo\n");
    }
}

//! The keeper's copy of the secret or token, for workers that cannot read the original: a pipe, or a file that was deleted.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::{Mode, fchmod};

/// Environment variables with the paths of the original and of the copy.
const ORIGINAL: &str = "POLYFS_KEPT_ORIGINAL";
const COPY: &str = "POLYFS_KEPT_COPY";
/// Far more than a valid file has.
const BYTES_MAX: u64 = 1 << 20;

static KEPT: OnceLock<(PathBuf, File)> = OnceLock::new();

/// In the keeper. If the file is unreadable, the first worker reports that.
pub fn keep(path: &Path) {
    let is_finite = path
        .metadata()
        .is_ok_and(|meta| meta.is_file() || meta.file_type().is_fifo());
    if is_finite && let Ok(copy) = copy_to_memory(path) {
        KEPT.get_or_init(|| (path.to_owned(), copy));
    }
}

fn copy_to_memory(path: &Path) -> io::Result<File> {
    let mut copy = File::from(memfd_create(c"polyfs-secret", MFdFlags::MFD_CLOEXEC)?);
    fchmod(&copy, Mode::S_IRUSR)?;
    io::copy(&mut File::open(path)?.take(BYTES_MAX), &mut copy)?;
    Ok(copy)
}

/// Lets a child process find the copy.
pub fn offer(worker: &mut Command) {
    if let Some((original, copy)) = KEPT.get() {
        let copy = format!("/proc/{}/fd/{}", std::process::id(), copy.as_raw_fd());
        worker.env(ORIGINAL, original).env(COPY, copy);
    }
}

/// The file to read in place of `path`.
pub fn resolve(path: &Path) -> PathBuf {
    if let Some((_, copy)) = KEPT
        .get()
        .filter(|(original, _)| original == path && !path.is_file())
    {
        return format!("/proc/self/fd/{}", copy.as_raw_fd()).into();
    }
    match (std::env::var_os(ORIGINAL), std::env::var_os(COPY)) {
        (Some(original), Some(copy)) if original == path.as_os_str() && !path.is_file() => {
            copy.into()
        }
        _ => path.to_owned(),
    }
}

//! A parent's copies of the secret, token or disk key, for children that cannot read the original: a pipe, or a file that was
//! deleted.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::{Mode, fchmod};

/// For each kept file, the environment variables with the paths of the original and of the copy.
const VARIABLES: [[&str; 2]; 2] = [
    ["POLYFS_KEPT_ORIGINAL", "POLYFS_KEPT_COPY"],
    ["POLYFS_KEPT_ORIGINAL_2", "POLYFS_KEPT_COPY_2"],
];
/// Far more than a valid file has.
const BYTES_MAX: u64 = 1 << 20;

static KEPT: [OnceLock<(PathBuf, File)>; 2] = [const { OnceLock::new() }; 2];

/// In the keeper. If the file is unreadable, the first worker reports that.
pub fn keep(path: &Path) {
    let is_finite = path
        .metadata()
        .is_ok_and(|meta| meta.is_file() || meta.file_type().is_fifo());
    if is_finite
        && let Some(free) = KEPT.iter().find(|it| it.get().is_none())
        && let Ok(copy) = copy_to_memory(path)
    {
        free.get_or_init(|| (path.to_owned(), copy));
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
    for ((original, copy), names) in KEPT.iter().filter_map(OnceLock::get).zip(VARIABLES) {
        let copy = format!("/proc/{}/fd/{}", std::process::id(), copy.as_raw_fd());
        worker.env(names[0], original).env(names[1], copy);
    }
}

/// The file to read in place of `path`.
pub fn resolve(path: &Path) -> PathBuf {
    if path.is_file() {
        return path.to_owned();
    }
    let mut kept = KEPT.iter().filter_map(OnceLock::get);
    if let Some((_, copy)) = kept.find(|(original, _)| original == path) {
        return format!("/proc/self/fd/{}", copy.as_raw_fd()).into();
    }
    let inherited = VARIABLES.into_iter().find_map(|[original, copy]| {
        std::env::var_os(copy).filter(|_| std::env::var_os(original).is_some_and(|it| it == path))
    });
    inherited.map_or_else(|| path.to_owned(), PathBuf::from)
}

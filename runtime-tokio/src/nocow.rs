//! Turns off copy-on-write for a data directory on btrfs, as `chattr +C` does.
//!
//! The log and the database overwrite preallocated blocks, and rely on that needing no free space. The attribute can only be
//! set on an empty file, so existing files are replaced by copies. It also turns off btrfs checksums; the store has its own.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;

use crate::disk::space_at;

/// `FS_NOCOW_FL` of ioctl_iflags(2).
const NOCOW: libc::c_int = 0x0080_0000;
/// The copy in progress. The store ignores hidden files.
const COPY: &str = ".nocow";
/// Bytes of data files converted per start, so that a large node does not stay down for hours.
const DATA_BYTES_PER_START: u64 = 2 << 30;
const BUFFER_BYTES: usize = 1 << 20;

/// Sets the attribute on `dir`, so that new files inherit it, and converts the store's files among `names`.
///
/// The caller holds the directory's lock, has none of the files open, and syncs the directory before it opens any.
///
/// # Errors
/// Why some files are still copy-on-write. They are intact.
pub(crate) fn disable_cow(dir: &Path, names: &[String]) -> io::Result<()> {
    let handle = File::open(dir)?;
    let flags = flags_ioctl(&handle, libc::FS_IOC_GETFLAGS, 0)?;
    if flags & NOCOW == 0 {
        flags_ioctl(&handle, libc::FS_IOC_SETFLAGS, flags | NOCOW)?;
    }
    let copy = dir.join(COPY);
    // Left by a crash, if it exists.
    let _ = fs::remove_file(&copy);
    let mut data_bytes = 0;
    for prefix in ["log-", "state.", "data-"] {
        for name in names.iter().filter(|name| name.starts_with(prefix)) {
            let file = File::open(dir.join(name))?;
            if is_nocow(&file)? {
                continue;
            }
            let bytes = file.metadata()?.len();
            data_bytes += if prefix == "data-" { bytes } else { 0 };
            // After a failed sync the store must first compare the page cache with the original files.
            if data_bytes > DATA_BYTES_PER_START
                || names.iter().any(|name| name.starts_with("POISON"))
            {
                return Err(io::Error::other("later starts will convert them"));
            }
            if space_at(dir)?.free < bytes {
                let needed = bytes.div_ceil(1 << 20);
                return Err(io::Error::other(format!(
                    "free {needed} MiB and restart to convert {name}"
                )));
            }
            tracing::info!(name, bytes, "rewriting a file to turn off copy-on-write");
            let replaced =
                write_copy(&file, &copy).and_then(|()| fs::rename(&copy, dir.join(name)));
            replaced.inspect_err(|_| drop(fs::remove_file(&copy)))?;
            // btrfs reports the old file's space as free only after a commit.
            drop(file);
            nix::unistd::syncfs(&handle)?;
        }
    }
    Ok(())
}

/// Copies by reading and writing, because a reflink would share the old extents.
fn write_copy(from: &File, to: &Path) -> io::Result<()> {
    let copy = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(to)?;
    if !is_nocow(&copy)? {
        return Err(io::Error::other(
            "new files do not inherit the NOCOW attribute",
        ));
    }
    let metadata = from.metadata()?;
    fchown(&copy, Some(metadata.uid()), Some(metadata.gid()))?;
    copy.set_permissions(metadata.permissions())?;
    let mut buffer = vec![0; BUFFER_BYTES];
    for offset in (0..metadata.len()).step_by(BUFFER_BYTES) {
        buffer.truncate(usize::try_from(metadata.len() - offset).unwrap_or(BUFFER_BYTES));
        from.read_exact_at(&mut buffer, offset)?;
        copy.write_all_at(&buffer, offset)?;
    }
    copy.sync_all()
}

fn is_nocow(file: &File) -> io::Result<bool> {
    Ok(flags_ioctl(file, libc::FS_IOC_GETFLAGS, 0)? & NOCOW != 0)
}

#[expect(unsafe_code, reason = "the standard library has no ioctl")]
fn flags_ioctl(
    file: &File,
    request: libc::Ioctl,
    mut flags: libc::c_int,
) -> io::Result<libc::c_int> {
    // SAFETY: both requests used here read or write one int, which outlives the call.
    match unsafe { libc::ioctl(file.as_raw_fd(), request, &raw mut flags) } {
        0 => Ok(flags),
        _ => Err(io::Error::last_os_error()),
    }
}

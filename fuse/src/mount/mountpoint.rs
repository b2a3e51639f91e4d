//! Mountpoints: what must hold before mounting, dead mounts left behind, unmounting.
//!
//! Owns the messages a user sees when a mountpoint can't be used. Deliberately asks nothing of what is mounted there before
//! a child process has found that it answers, and nothing at all to unmount it: the kernel's mount table says enough.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use polyfs_host::mount_table::mount_at;
use thiserror::Error;

use crate::mount::probe::{self, Answer};
use crate::mount::table::{is_block_device, mount_inside};
use crate::mount::users;

/// What is mounted somewhere must answer within this.
const PATIENCE: Duration = Duration::from_secs(5);

/// How often an unmount that takes long checks whether the mount is detached.
const DETACHED_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Why a mount or unmount could not be done.
#[derive(Debug, Error)]
pub enum MountError {
    /// Nothing there.
    #[error("{0} does not exist; create it first: mkdir -p {word}", word = word(.0))]
    Missing(PathBuf),
    /// Not a directory.
    #[error("{0} is not a directory; mount at an empty directory")]
    NotDirectory(PathBuf),
    /// Something is in it.
    #[error(
        "{0} is not empty, and a mount would hide its contents; name an empty directory. If PolyFS was mounted here before, a program wrote these files to the local disk after the mount ended, and they are not in the cluster: stop that program, move the files aside, mount again, then copy them in. To prevent such writes, run chattr +i on the empty directory and mount as root"
    )]
    NotEmpty(PathBuf),
    /// Something is mounted there and lives.
    #[error("{0} has a filesystem mounted already; unmount it first: polyfs umount {word}", word = word(.0))]
    InUse(PathBuf),
    /// No FUSE here.
    #[error("cannot open /dev/fuse ({0}); {advice}", advice = advice_on_device(.0))]
    NoFuse(io::Error),
    /// What is mounted there does not answer.
    #[error(
        "the mount at {path} did not respond within {} s; resume or stop its process, or detach it: {advice} {word}",
        PATIENCE.as_secs(),
        word = word(.path)
    )]
    Hangs {
        /// Where.
        path: PathBuf,
        /// The command that detaches it.
        advice: &'static str,
    },
    /// Something is, or was, mounted there or above it, and its process is gone.
    #[error(
        "cannot access {0}: a dead mount of another filesystem is there or above it; detach it first: umount --lazy"
    )]
    DeadOther(PathBuf),
    /// Nothing of ours is mounted there.
    #[error("{0} is not a polyfs mount; `mount | grep polyfs` lists them")]
    NotMounted(PathBuf),
    /// Somebody uses it.
    #[error(
        "{path} is in use by {users}; stop them, or unmount lazily: polyfs umount --lazy {word}",
        word = word(.path)
    )]
    Busy {
        /// Where.
        path: PathBuf,
        /// By whom: process ids and names.
        users: String,
    },
    /// Something is mounted in it.
    #[error("{path} has another filesystem mounted in it, at {inside}; unmount that first")]
    HoldsMount {
        /// Where.
        path: PathBuf,
        /// The mount in it.
        inside: PathBuf,
    },
    /// It would go on elsewhere.
    #[error(
        "{path} is in use: the same filesystem is mounted at {places}; unmount that or stop its process, or unmount lazily: polyfs umount --lazy {word}",
        word = word(.path)
    )]
    MountedElsewhere {
        /// Where it was to be unmounted.
        path: PathBuf,
        /// Its other mounts: paths, and the processes in whose mount namespace they are.
        places: String,
    },
    /// Only who mounted it may unmount it, and root.
    #[error("{path} was mounted by another user; unmount it as {}", user(*.owner))]
    NotYours {
        /// Where.
        path: PathBuf,
        /// Who mounted it: a user id.
        owner: u32,
    },
    /// Who is not root needs the setuid helper.
    #[error(
        "cannot mount {0} as this user without fusermount3; install the package fuse3, or run polyfs as root"
    )]
    NoHelper(PathBuf),
    /// The kernel refused fusermount3 with EACCES, after that had checked the user's own rights.
    #[error(
        "cannot mount {0}: fusermount3 was denied permission, probably by AppArmor. On Ubuntu, mount below your home directory, /mnt, /media or /tmp, or run polyfs as root"
    )]
    HelperConfined(PathBuf),
    /// The host says no.
    #[error("cannot mount or unmount {path}: {}", .source.to_string().trim_end())]
    Failed {
        /// Where.
        path: PathBuf,
        /// What it says.
        source: io::Error,
    },
}

fn word(path: &Path) -> String {
    polyfs_schema::escape::quoted(path.display())
}

fn advice_on_device(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "grant this user access (chmod 666 /dev/fuse, the usual default), or run polyfs as root"
    } else {
        "load the module (modprobe fuse), or give the container the device (--device /dev/fuse --cap-add SYS_ADMIN)"
    }
}

fn user(id: u32) -> String {
    match id {
        0 => "root".into(),
        id => format!("the user with id {id}, or as root"),
    }
}

impl MountError {
    pub(crate) fn failed(path: &Path, source: io::Error) -> Self {
        Self::Failed {
            path: path.to_path_buf(),
            source,
        }
    }
}

/// What is at a mountpoint that can be used.
enum Found {
    /// An empty directory; by the path the kernel will know it by.
    Free(PathBuf),
    /// A mount of ours whose process is gone.
    Dead(PathBuf),
}

/// Makes sure that a filesystem can be mounted at `path`, now: a dead mount that was left there is detached. Answers the
/// path the kernel will know it by.
pub(crate) fn prepare(path: &Path) -> Result<PathBuf, MountError> {
    let dead = match look(path)? {
        Found::Free(path) => return Ok(path),
        Found::Dead(path) => path,
    };
    tracing::warn!(path = %dead.display(), "detaching a dead mount");
    detach(&dead)?;
    match look(&dead) {
        Ok(Found::Free(path)) => Ok(path),
        Ok(Found::Dead(path)) => prepare(&path),
        // It was empty when the dead one was mounted: this was written just now, by a program that found no mount.
        Err(MountError::NotEmpty(path)) => {
            tracing::warn!(path = %path.display(), "the mount hides files that were written to the mount point");
            Ok(path)
        }
        Err(error) => Err(error),
    }
}

/// Whether a filesystem can be mounted at `path`, before anything else is done for it. A dead mount stays until it is
/// replaced: as long as it is there nobody writes below it.
///
/// # Errors
/// Why it can't.
pub fn check(path: &Path) -> Result<(), MountError> {
    look(path).map(drop)
}

fn look(path: &Path) -> Result<Found, MountError> {
    if let Err(error) = fs::File::open("/dev/fuse") {
        return Err(MountError::NoFuse(error));
    }
    // The kernel may remember the attributes of a mount whose process is gone: that it has them says nothing.
    if must_answer(path)? == Answer::Gone {
        return dead_mount(path).map(Found::Dead);
    }
    let meta = match fs::metadata(path) {
        Ok(meta) => meta,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(MountError::Missing(path.to_path_buf()));
        }
        Err(error) if error.raw_os_error().is_some_and(probe::is_of_the_dead) => {
            return dead_mount(path).map(Found::Dead);
        }
        Err(error) => return Err(MountError::failed(path, error)),
    };
    if !meta.is_dir() {
        return Err(MountError::NotDirectory(path.to_path_buf()));
    }
    let path = fs::canonicalize(path).map_err(|error| MountError::failed(path, error))?;
    if mount_at(&path).is_some_and(|mount| mount.is_fuse()) {
        return Err(MountError::InUse(path));
    }
    let mut entries = fs::read_dir(&path).map_err(|error| MountError::failed(&path, error))?;
    if entries.next().is_some() {
        return Err(MountError::NotEmpty(path));
    }
    Ok(Found::Free(path))
}

/// The dead mount of ours at exactly `path`, as the mount table knows it.
fn dead_mount(path: &Path) -> Result<PathBuf, MountError> {
    let mut found = locate(path)?;
    if let Ok(target) = fs::read_link(&found) {
        // A link to a mount: the kernel follows it, the table and the setuid helper do not.
        let parent = found.parent().unwrap_or(Path::new("/"));
        found = locate(&parent.join(target))?;
    }
    if is_ours(&found) {
        Ok(found)
    } else {
        Err(MountError::DeadOther(path.to_path_buf()))
    }
}

fn detach(path: &Path) -> Result<(), MountError> {
    match umount(path, libc::MNT_DETACH) {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => fusermount(path, true),
        done => done.map_err(|error| MountError::failed(path, error)),
    }
}

fn hangs(path: &Path) -> MountError {
    let path = plain(path);
    let advice = if is_ours(&path) {
        "polyfs umount --lazy"
    } else {
        "umount --lazy"
    };
    MountError::Hangs { path, advice }
}

/// Refuses what does not answer in time.
fn must_answer(path: &Path) -> Result<Answer, MountError> {
    let asked = probe::answer(path, PATIENCE);
    let answer = asked.map_err(|error| MountError::failed(path, error))?;
    answer.ok_or_else(|| hangs(path))
}

/// A path from the root on, without a slash at its end and without single dots; nothing is asked of what is there.
fn plain(path: &Path) -> PathBuf {
    let short: PathBuf = path.components().collect();
    std::path::absolute(&short).unwrap_or(short)
}

/// The path by which the mount table knows what is mounted at `path`: the real path of its directory, and its own name.
/// Only that directory is asked.
fn locate(path: &Path) -> Result<PathBuf, MountError> {
    let path = plain(path);
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(path);
    };
    must_answer(parent)?;
    let real = fs::canonicalize(parent);
    Ok(real.map_or(path.clone(), |parent| parent.join(name)))
}

/// Whether a filesystem of ours is mounted at exactly `path`, as the mount table says.
pub(crate) fn is_ours(path: &Path) -> bool {
    mount_at(path).is_some_and(|mount| mount.is_polyfs())
}

/// Whether the process of what is mounted at `path` is gone, or its connection was aborted.
pub(crate) fn is_dead(path: &Path) -> bool {
    matches!(probe::answer(path, PATIENCE), Ok(Some(Answer::Gone)))
}

/// The device (`major:minor`) of the filesystem mounted at exactly `path`.
pub(crate) fn mounted_device(path: &Path) -> Option<String> {
    mount_at(path).map(|mount| mount.device)
}

/// The device (`major:minor`) of a mount of ours.
///
/// # Errors
/// When nothing of ours is mounted there.
pub fn device(path: &Path) -> Result<String, MountError> {
    let path = ours(path)?;
    mounted_device(&path).ok_or(MountError::NotMounted(path))
}

/// The user who mounted the PolyFS filesystem at `path`.
#[must_use]
pub fn owner(path: &Path) -> Option<u32> {
    mount_at(&ours(path).ok()?)?.owner()
}

/// The path by which the mount table knows a mount of ours.
fn ours(path: &Path) -> Result<PathBuf, MountError> {
    let mut found = plain(path);
    if !is_ours(&found) {
        found = locate(path)?;
    }
    if !is_ours(&found) {
        // A link to a mount, or a path that ends in "..".
        must_answer(path)?;
        found = fs::canonicalize(path).unwrap_or(found);
    }
    match is_ours(&found) {
        true => Ok(found),
        false => Err(MountError::NotMounted(found)),
    }
}

/// Unmounts a mount of ours; `lazy` detaches it at once and lets those who use it finish.
///
/// # Errors
/// When nothing of ours is mounted there, or when it is in use: then those who use it are named, or where else it is mounted.
pub fn unmount(path: &Path, lazy: bool) -> Result<(), MountError> {
    let path = ours(path)?;
    // A dead one goes on nowhere.
    if !lazy
        && let Some(places) = users::mounts_besides(&path)
        && !is_dead(&path)
    {
        return Err(MountError::MountedElsewhere { path, places });
    }
    let mut result = release(&path, lazy);
    // An unprivileged mount keeps itself open while it raises inotify events, and shows as no user.
    let may_be_busy =
        |it: &Result<(), _>| matches!(it, Err(MountError::Busy { .. } | MountError::Failed { .. }));
    if may_be_busy(&result) && users::processes_in(&path).is_empty() {
        for _ in 0..BUSY_RETRIES {
            std::thread::sleep(BUSY_PAUSE);
            result = release(&path, lazy);
            if !may_be_busy(&result) {
                break;
            }
        }
    }
    result
}

const BUSY_RETRIES: u32 = 60;
const BUSY_PAUSE: Duration = Duration::from_millis(50);

/// Unmounts a mount of ours from `path`, wherever else it is mounted.
pub(crate) fn release(path: &Path, lazy: bool) -> Result<(), MountError> {
    let path = ours(path)?;
    match umount(&path, if lazy { libc::MNT_DETACH } else { 0 }) {
        Ok(()) => Ok(()),
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            if let Some(inside) = mount_inside(&path) {
                return Err(MountError::HoldsMount { path, inside });
            }
            let users = users::processes_in(&path);
            Err(MountError::Busy { path, users })
        }
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
            match mount_at(&path).and_then(|mount| mount.owner()) {
                Some(owner) if owner != nix::unistd::geteuid().as_raw() => {
                    Err(MountError::NotYours { path, owner })
                }
                _ => fusermount(&path, lazy),
            }
        }
        Err(error) => Err(MountError::failed(&path, error)),
    }
}

/// Detaches a `fuseblk` mount that has no server, whose DESTROY would otherwise wait.
pub(crate) fn abort_and_detach(path: &Path) -> Result<(), MountError> {
    let flags = libc::MNT_FORCE | libc::MNT_DETACH;
    umount(&ours(path)?, flags).map_err(|error| MountError::failed(path, error))
}

/// The last unmount of `fuseblk` waits uninterruptibly for the mount's process, so a child makes the call. It holds no
/// descriptor of the connection, and is left behind once the mount is detached.
#[expect(unsafe_code, reason = "umount2(2) has no safe wrapper in std")]
fn umount(path: &Path, flags: i32) -> io::Result<()> {
    let name = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: the pointer is to a zero-terminated string that lives through the call.
    let call = || unsafe { libc::umount2(name.as_ptr(), flags) };
    let mount = mount_at(path).filter(|it| is_block_device(&it.device));
    // SAFETY: it is one system call.
    let child = mount
        .as_ref()
        .and_then(|_| unsafe { probe::in_child(call) }.ok());
    let Some(child) = child else {
        return Ok(nix::Error::result(call()).map(drop)?);
    };
    loop {
        for _ in 0..DETACHED_CHECK_INTERVAL.as_millis() / probe::LOOK_EVERY.as_millis() {
            match probe::ended(child)? {
                Some(0) => return Ok(()),
                Some(errno) => return Err(io::Error::from_raw_os_error(errno)),
                None => std::thread::sleep(probe::LOOK_EVERY),
            }
        }
        if mount_at(path).map(|it| it.id) != mount.as_ref().map(|it| it.id) {
            return Ok(());
        }
    }
}

/// What who is not root unmounts with.
fn fusermount(path: &Path, lazy: bool) -> Result<(), MountError> {
    let mut command = std::process::Command::new("fusermount3");
    command.arg("-u");
    if lazy {
        command.arg("-z");
    }
    let output = command
        .arg("--")
        .arg(path)
        .output()
        .map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => MountError::NoHelper(path.to_path_buf()),
            _ => MountError::failed(path, error),
        })?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(MountError::failed(path, io::Error::other(said)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_found_however_it_is_written() {
        let here = fs::canonicalize(".").expect("there is a directory");
        let there = here.join("m");
        for written in ["m", "m/", "./m/", "m/.", "m//", "src/../m/"] {
            let found = locate(Path::new(written)).expect("it answers");
            assert_eq!(found, there, "{written}");
        }
        assert_eq!(locate(Path::new("/")).expect("it answers"), Path::new("/"));
        assert_eq!(
            locate(Path::new("/tmp/")).expect("it answers"),
            Path::new("/tmp")
        );
    }

    #[test]
    fn the_root_is_not_ours_to_unmount() {
        assert!(matches!(
            unmount(Path::new("/"), false),
            Err(MountError::NotMounted(_))
        ));
    }

    #[test]
    fn what_is_no_mountpoint_says_why() {
        let missing = prepare(Path::new("/nonexistent/polyfs"));
        assert!(matches!(
            missing,
            Err(MountError::Missing(_) | MountError::NoFuse(_))
        ));
        let file = prepare(Path::new("/proc/self/stat"));
        assert!(matches!(
            file,
            Err(MountError::NotDirectory(_) | MountError::NoFuse(_))
        ));
        let full = prepare(Path::new("/etc"));
        assert!(matches!(
            full,
            Err(MountError::NotEmpty(_) | MountError::NoFuse(_))
        ));
    }
}

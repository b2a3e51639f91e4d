//! A node's log and database on another disk, in `--database-dir`/STORE-ID.
//!
//! The data directory has a symbolic link to that directory. Both hold an empty *stamp* file, whose name has the store
//! ID and a generation. Each start raises the generation, so that neither can be used with an older copy of the other.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, symlink,
};
use std::path::{Path, PathBuf};

use polyfs_schema::ids::StoreId;
use thiserror::Error;

const LINK: &str = "database-dir";
const NEW_LINK: &str = ".database-dir";
const DATABASE: &str = "state.redb";
const COPY_BYTES: usize = 1 << 20;

/// Why a database directory cannot be used.
#[derive(Debug, Error)]
pub enum DatabaseDirError {
    /// The link leads to no stamp.
    #[error(
        "its log and database are missing from {0}; mount that disk there, or start the node with their new --database-dir. If they are lost, start it with an empty data directory"
    )]
    Missing(PathBuf),
    /// The flag names a directory without this node's database.
    #[error(
        "its log and database are not in {0}, but were last in {1}; correct --database-dir, mount its disk, or move that directory into it"
    )]
    Elsewhere(PathBuf, PathBuf),
    /// The stamp has another store ID.
    #[error("{0} holds the log and database of another node (store {1}); correct --database-dir")]
    OtherStore(PathBuf, StoreId),
    /// The generations differ.
    #[error(
        "it was not last used with the log and database in {0}: one of the two is an older copy; use the current one, or start the node with an empty data directory"
    )]
    OlderCopy(PathBuf),
    /// Either database may be the current one, since earlier releases ignore the link.
    #[error(
        "it has a state.redb of its own, and also links to {0}; if the log and database were moved back, remove database-dir and store-* from it"
    )]
    TwoDatabases(PathBuf),
    /// A copy would make bytes durable that the disk has refused.
    #[error(
        "a sync failed in its last run; start the node once without --database-dir, which verifies its data"
    )]
    Poisoned,
    /// A system call failed.
    #[error("cannot use the database directory {0}: {1}")]
    Io(PathBuf, io::Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    store: StoreId,
    /// 0 until a move is complete. It is odd in the data directory while the other stamp is being raised.
    generation: u64,
}

impl Stamp {
    fn parse(name: &str) -> Option<Self> {
        let (store, generation) = name.strip_prefix("store-")?.split_once('-')?;
        Some(Self {
            store: StoreId(u128::from_str_radix(store, 16).ok()?),
            generation: generation.parse().ok()?,
        })
    }

    /// The newest one, since copying a directory over an earlier copy leaves two.
    fn read(dir: &Path) -> io::Result<Option<Self>> {
        Ok(names(dir)?
            .iter()
            .filter_map(|name| Self::parse(name))
            .max_by_key(|it| it.generation))
    }

    /// Renames the old stamp, which works on a full disk.
    fn write(self, dir: &Path) -> io::Result<()> {
        let path = |stamp: Self| dir.join(format!("store-{}-{}", stamp.store, stamp.generation));
        match Self::read(dir)? {
            Some(old) => fs::rename(path(old), path(self))?,
            None => create(&path(self))?.sync_all()?,
        }
        sync(dir)
    }
}

/// Whether a file belongs in the database directory.
pub(crate) fn holds(name: &str) -> bool {
    let is_segment = name
        .strip_prefix("log-")
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    is_segment || [DATABASE, "state.new", "watermark"].contains(&name)
}

/// The path of the database directory of `data`, if it has one. It may be unreachable.
#[must_use]
pub fn linked(data: &Path) -> Option<PathBuf> {
    let link = data.join(LINK);
    link.symlink_metadata().ok()?;
    if is_move_uncommitted(data) {
        return None;
    }
    // `cp -L` makes it a directory.
    Some(link.read_link().map_or(link, |target| data.join(target)))
}

fn is_move_uncommitted(data: &Path) -> bool {
    data.join(DATABASE).exists()
        && matches!(Stamp::read(data), Ok(Some(Stamp { generation: 0, .. })))
}

/// Checks that the database directory of `data`, if any, is there and belongs to it. Changes nothing.
///
/// # Errors
/// When it is missing or wrong.
pub fn check(data: &Path) -> Result<(), DatabaseDirError> {
    linked(data).map_or(Ok(()), |dir| check_pair(data, &dir))
}

fn check_pair(data: &Path, dir: &Path) -> Result<(), DatabaseDirError> {
    if data.join(DATABASE).exists() {
        return Err(DatabaseDirError::TwoDatabases(dir.into()));
    }
    let read =
        |path: &Path| Stamp::read(path).map_err(|error| DatabaseDirError::Io(dir.into(), error));
    let found = read(dir)?.ok_or_else(|| DatabaseDirError::Missing(dir.into()))?;
    match read(data)? {
        Some(own) if own.store != found.store => {
            Err(DatabaseDirError::OtherStore(dir.into(), found.store))
        }
        Some(own) if own.generation.abs_diff(found.generation) == own.generation % 2 => Ok(()),
        _ => Err(DatabaseDirError::OlderCopy(dir.into())),
    }
}

/// Links the locked directory `data` to its directory in `parent`. If the log and database are still in `data`, they are
/// copied first; deleting the original database commits that move. Call [`begin_run`] next.
///
/// # Errors
/// When they are in neither place, or cannot be copied. `data` is then as usable as before.
pub fn attach(data: &Path, parent: &Path, store: StoreId) -> Result<(), DatabaseDirError> {
    let failed = |error| DatabaseDirError::Io(parent.into(), error);
    let mut dir = std::path::absolute(parent).map_err(failed)?;
    if !dir.ends_with(store.to_string()) {
        dir.push(store.to_string());
    }
    let (old, found) = (linked(data), Stamp::read(&dir).map_err(failed)?);
    match old {
        Some(old) if old == dir => return Ok(()),
        Some(old) if found.is_none() => {
            return Err(DatabaseDirError::Elsewhere(parent.into(), old));
        }
        None if data.join(DATABASE).exists() || Stamp::read(data).map_err(failed)?.is_none() => {
            if found.is_some_and(|it| it.generation > 0) {
                return Err(DatabaseDirError::OlderCopy(dir));
            }
            if names(data)
                .map_err(failed)?
                .iter()
                .any(|name| name.starts_with("POISON"))
            {
                return Err(DatabaseDirError::Poisoned);
            }
            if is_same_directory(&dir, data) {
                return Err(failed(io::Error::other("it is the data directory")));
            }
            let copied = copy_all(data, &dir, store);
            copied
                .inspect_err(|_| drop(remove_all(&dir)))
                .map_err(failed)?;
        }
        _ => check_pair(data, &dir)?,
    }
    let new = data.join(NEW_LINK);
    // Left by a crash, if it exists.
    let _ = fs::remove_file(&new);
    symlink(&dir, &new).map_err(failed)?;
    fs::rename(&new, data.join(LINK)).map_err(failed)?;
    sync(data).map_err(failed)?;
    if is_move_uncommitted(data) {
        fs::remove_file(data.join(DATABASE)).map_err(failed)?;
    }
    Ok(())
}

/// Compares inodes: a bind mount has two canonical paths, and a container has none for its host's directories.
fn is_same_directory(first: &Path, second: &Path) -> bool {
    let inode = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    inode(first).is_some_and(|it| inode(second) == Some(it))
}

/// Checks the database directory of `data`, if any, completes a move, and raises the generation. The caller has locked
/// both directories.
///
/// # Errors
/// As [`check`], or when a disk fails.
pub fn begin_run(data: &Path) -> Result<(), DatabaseDirError> {
    let Some(dir) = linked(data) else {
        // The copy of an interrupted move is about to become stale.
        if is_move_uncommitted(data) {
            let _ = fs::remove_file(data.join(LINK));
        }
        return Ok(());
    };
    check_pair(data, &dir)?;
    raise(data, &dir).map_err(|error| DatabaseDirError::Io(dir, error))
}

fn raise(data: &Path, dir: &Path) -> io::Result<()> {
    let stamp = Stamp::read(dir)?.ok_or(io::ErrorKind::NotFound)?;
    // A killed process may have left the link or a stamp unsynced.
    sync(dir)?;
    sync(data)?;
    if stamp.generation == 0 {
        remove_all(data)?;
    }
    for (path, step) in [(data, 1), (dir, 2), (data, 2)] {
        let generation = stamp.generation.saturating_add(step);
        Stamp {
            generation,
            ..stamp
        }
        .write(path)?;
    }
    Ok(())
}

fn copy_all(data: &Path, dir: &Path, store: StoreId) -> io::Result<()> {
    let created = dir.ancestors().take_while(|it| !it.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    remove_all(dir)?;
    for name in names(data)?.iter().filter(|name| holds(name)) {
        let from = File::open(data.join(name))?;
        let bytes = from.metadata()?.len();
        tracing::info!(name, bytes, to = %dir.display(), "moving a file to the database directory");
        let (to, mut buffer, zeros) = (
            create(&dir.join(name))?,
            vec![0_u8; COPY_BYTES],
            vec![0_u8; COPY_BYTES],
        );
        for offset in (0..bytes).step_by(COPY_BYTES) {
            buffer.truncate(usize::try_from(bytes - offset).unwrap_or(COPY_BYTES));
            from.read_exact_at(&mut buffer, offset)?;
            // The database may be sparse, but the log relies on written blocks.
            if name != DATABASE || buffer != zeros {
                to.write_all_at(&buffer, offset)?;
            }
        }
        to.set_len(bytes)?;
        to.sync_all()?;
    }
    dir.ancestors()
        .take(created.max(1) + 1)
        .try_for_each(sync)?;
    let stamp = Stamp {
        store,
        generation: 0,
    };
    stamp.write(dir)?;
    stamp.write(data)
}

/// Removes the log and the database.
fn remove_all(dir: &Path) -> io::Result<()> {
    for name in names(dir)?.iter().filter(|name| holds(name)) {
        fs::remove_file(dir.join(name))?;
    }
    sync(dir)
}

/// Empty if the directory does not exist.
fn names(dir: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect(),
    }
}

fn create(path: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use super::*;

    const STORE: StoreId = StoreId(7);

    fn node() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let (data, ssd) = (root.path().join(STORE.to_string()), root.path().join("ssd"));
        fs::create_dir(&data).unwrap();
        for name in [DATABASE, "log-0001", "data-0000"] {
            fs::write(data.join(name), name).unwrap();
        }
        (root, data, ssd)
    }

    #[test]
    fn an_interrupted_move_is_repeated_or_completed() {
        let (_root, data, ssd) = node();
        let dir = ssd.join(STORE.to_string());
        copy_all(&data, &dir, STORE).unwrap();
        symlink(&dir, data.join(LINK)).unwrap();
        fs::write(data.join(DATABASE), "newer").unwrap();
        attach(&data, &ssd, STORE).unwrap();
        fs::remove_file(data.join("log-0001")).unwrap();
        attach(&data, &ssd, STORE).unwrap();
        begin_run(&data).unwrap();
        assert_eq!(fs::read(dir.join(DATABASE)).unwrap(), b"newer");
        assert_eq!(fs::read(dir.join("log-0001")).unwrap(), b"log-0001");
        assert!(!data.join(DATABASE).exists() && data.join("data-0000").exists());
        fs::write(data.join(DATABASE), "moved back").unwrap();
        assert!(matches!(
            begin_run(&data),
            Err(DatabaseDirError::TwoDatabases(_))
        ));
    }

    #[test]
    fn only_an_interrupted_start_explains_different_generations() {
        let (_root, data, ssd) = node();
        attach(&data, &ssd, STORE).unwrap();
        let dir = linked(&data).unwrap();
        for (own, other, is_pair) in [
            (2, 2, true),
            (3, 2, true),
            (3, 4, true),
            (2, 4, false),
            (4, 2, false),
            (5, 2, false),
        ] {
            for (path, generation) in [(&data, own), (&dir, other)] {
                Stamp {
                    store: STORE,
                    generation,
                }
                .write(path)
                .unwrap();
            }
            assert_eq!(begin_run(&data).is_ok(), is_pair, "{own} and {other}");
        }
    }

    #[test]
    fn a_data_directory_needs_no_canonical_path() {
        let (root, real, ssd) = node();
        // Only the kernel can follow this link, like /proc/1/root in a container.
        let removed = File::open(tempfile::tempdir_in(&root).unwrap().path()).unwrap();
        let data = PathBuf::from(format!("/proc/self/fd/{}/../{STORE}", removed.as_raw_fd()));
        assert!(data.is_dir() && data.canonicalize().is_err());
        assert!(attach(&data, &real, STORE).is_err());
        attach(&data, &ssd, STORE).unwrap();
        assert!(linked(&data).unwrap().join(DATABASE).exists());
    }

    #[test]
    fn a_move_never_overwrites_a_database_in_use() {
        let ((_first, data, ssd), (_second, backup, _)) = (node(), node());
        assert!(attach(&data, &data, STORE).is_err());
        assert!(data.join(DATABASE).exists());
        attach(&data, &ssd, STORE).unwrap();
        begin_run(&data).unwrap();
        assert!(matches!(
            attach(&backup, &ssd, STORE),
            Err(DatabaseDirError::OlderCopy(_))
        ));
    }
}

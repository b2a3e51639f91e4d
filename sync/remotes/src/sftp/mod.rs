//! A directory on an SFTP server, reached through the system's `ssh`.

mod adapter;
mod connection;
mod file;
mod filesystem;
mod resume;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind, Read},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    thread,
    time::SystemTime,
};

use parking_lot::Mutex;
use polyfs_mirror::{
    Attributes, Capabilities, Entry, Kind, Remote, Rename, Space, Stability, TreePath, Upload,
    Version,
    sparse::{Dense, Sparse},
};
use russh_sftp::protocol::{FileAttributes, OpenFlags};
use tokio::runtime::Runtime;

use self::{
    connection::Connection,
    file::{OpenFile, Reader},
};
use crate::{
    support::{
        self, below, error, if_exists, kind_of, read_up_to, safe_mode, text, unless_refused,
    },
    target::Address,
};

const CONCURRENCY: usize = 16;
/// A server that filters a listing may send a few responses without names.
const MAX_EMPTY_RESPONSES: usize = 1000;

pub(crate) struct Sftp {
    address: Address,
    ssh: String,
    root: String,
    connection: Mutex<Option<Arc<Connection>>>,
    /// Paths known to be directories and not links. The protocol has no `O_NOFOLLOW`, so each batch checks again.
    real_dirs: Mutex<BTreeSet<TreePath>>,
    /// How far the server's clock is ahead, as the last write showed.
    skew_seconds: AtomicI64,
    /// Whether the server can continue a file; `None` until one needs it.
    resumes: Mutex<Option<bool>>,
    runtime: Runtime,
}

fn unix_seconds() -> i64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
        .cast_signed()
}

impl Sftp {
    pub(crate) fn new(address: Address, ssh: Option<String>) -> io::Result<Self> {
        let root = match address.path.strip_prefix('~') {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => format!(".{rest}"),
            _ => format!("/{}", address.path),
        };
        Ok(Self {
            address,
            ssh: ssh.unwrap_or_else(|| "ssh".to_owned()),
            root,
            connection: Mutex::default(),
            real_dirs: Mutex::default(),
            skew_seconds: AtomicI64::new(0),
            resumes: Mutex::default(),
            runtime: support::runtime()?,
        })
    }

    fn connection(&self) -> io::Result<Arc<Connection>> {
        let mut slot = self.connection.lock();
        if let Some(connection) = &*slot {
            return Ok(connection.clone());
        }
        let connection = self
            .runtime
            .block_on(Connection::open(&self.address, &self.ssh))?;
        Ok(slot.insert(Arc::new(connection)).clone())
    }

    /// Fails with `NotFound` unless `dir` and its ancestors are real directories.
    fn check_dir(&self, dir: &TreePath) -> io::Result<()> {
        if !dir.is_root() && !self.real_dirs.lock().contains(dir) {
            self.stat(dir)?
                .filter(Entry::is_dir)
                .ok_or(ErrorKind::NotFound)?;
            self.real_dirs.lock().insert(dir.clone());
        }
        Ok(())
    }

    /// The connection, and the server's name for a path that leads through no link.
    fn locate(&self, path: &TreePath) -> io::Result<(Arc<Connection>, String)> {
        self.check_dir(&path.parent().unwrap_or_default())?;
        Ok((self.connection()?, below(&self.root, path)?))
    }

    fn lstat(&self, path: &TreePath) -> io::Result<Entry> {
        let ((c, name), asked) = (self.locate(path)?, unix_seconds());
        let response = if path.is_root() {
            c.call(c.session.stat(name))
        } else {
            c.call(c.session.lstat(name))
        };
        Ok(self.describe(&response?.attrs, asked))
    }

    /// `asked` is the local time before the request.
    fn describe(&self, found: &FileAttributes, asked: i64) -> Entry {
        let (size, mtime) = (found.size.unwrap_or(0), found.mtime.unwrap_or(0));
        // A file of unknown size would be copied as an empty one.
        let kind = found
            .permissions
            .map(kind_of)
            .filter(|&kind| kind != Kind::File || found.size.is_some());
        let kind = kind.unwrap_or(Kind::Special);
        let local_mtime = i64::from(mtime) - self.skew_seconds.load(Ordering::Relaxed);
        let stability = match found.mtime {
            None => Stability::Volatile,
            Some(_) if (asked - 2..=unix_seconds() + 2).contains(&local_mtime) => Stability::Recent,
            Some(_) => Stability::Settled,
        };
        Entry {
            mtime_ns: i64::from(mtime) * 1_000_000_000,
            attributes: Attributes {
                mode: found.permissions.map(|mode| mode & 0o7777),
                owner: found.uid.zip(found.gid),
            },
            stability,
            ..Entry::new(
                kind,
                size,
                Version::of_numbers(&[kind as u64, size, mtime.into()]),
            )
        }
    }

    /// Sets what differs from `current`, as far as the server permits.
    fn update(
        &self,
        path: &TreePath,
        current: &Entry,
        wanted: Attributes,
        mtime: Option<u32>,
    ) -> io::Result<()> {
        let (c, name) = self.locate(path)?;
        if let Some((uid, gid)) = wanted
            .owner
            .filter(|_| wanted.owner != current.attributes.owner)
        {
            let chown = |uid| {
                let change = FileAttributes {
                    uid: Some(uid),
                    gid: Some(gid),
                    ..FileAttributes::empty()
                };
                unless_refused(c.call(c.session.setstat(&name, change)))
            };
            // A user who may not give a file away may still be in its group.
            if chown(uid)?.is_none()
                && let Some((own, _)) = current
                    .attributes
                    .owner
                    .filter(|it| it.0 != uid && it.1 != gid)
            {
                chown(own)?;
            }
        }
        let permissions = wanted
            .mode
            .map(|mode| safe_mode(mode, current.kind))
            .filter(|&mode| Some(mode) != current.attributes.mode);
        if permissions.is_some() || mtime.is_some() {
            let change = FileAttributes {
                permissions,
                mtime,
                atime: mtime,
                ..FileAttributes::empty()
            };
            unless_refused(c.call(c.session.setstat(&name, change)))?;
        }
        Ok(())
    }

    /// Opens a file to write from `offset` on. Fails with `NotSeekable` if the server would not keep the bytes before.
    fn reopen(&self, c: &Arc<Connection>, name: &str, offset: u64) -> io::Result<OpenFile> {
        let mut resumes = self.resumes.lock();
        let supported = match *resumes {
            Some(known) => known,
            None => *resumes.insert(resume::is_supported(c, &format!("{name}.probe"))?),
        };
        drop(resumes);
        // Support may also depend on the file's size.
        if supported
            && let Some(file) = unless_refused(OpenFile::open(c, name, OpenFlags::WRITE))?
            && c.call(c.session.lstat(name))?.attrs.size >= Some(offset)
        {
            return Ok(file);
        }
        Err(error(
            ErrorKind::NotSeekable,
            "the SFTP server cannot continue a file",
        ))
    }

    fn write_link(&self, path: &TreePath, target: &str) -> io::Result<Entry> {
        let (c, name) = self.locate(path)?;
        if_exists(self.remove_file(path))?;
        // OpenSSH swaps the two arguments and other servers do not. A wrong guess would create a link at `target`.
        let probe = format!("{name}.probe");
        unless_refused(c.call(c.session.symlink(&probe, &name)))?
            .ok_or_else(|| error(ErrorKind::Unsupported, "the server refuses symbolic links"))?;
        if if_exists(self.remove_file(path))?.is_some() {
            c.call(c.session.symlink(target, &name))?;
        } else {
            c.call(c.session.remove(&probe))?;
            c.call(c.session.symlink(&name, target))?;
        }
        self.lstat(path)
    }

    /// Version 3 of the protocol has no status for a name that is taken.
    fn creating<T>(&self, path: &TreePath, result: io::Result<T>) -> io::Result<T> {
        match result {
            Err(error) if error.kind() == ErrorKind::Other && self.stat(path)?.is_some() => {
                Err(ErrorKind::AlreadyExists.into())
            }
            result => result,
        }
    }

    fn sync_dir(&self, dir: &TreePath) -> io::Result<()> {
        let opened = OpenFile::open(
            &self.connection()?,
            &below(&self.root, dir)?,
            OpenFlags::READ,
        );
        unless_refused(opened.and_then(|dir| dir.sync())).map(drop)
    }
}

impl Remote for Sftp {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            concurrency: CONCURRENCY,
            slow_reads: true,
            ..Capabilities::default()
        }
    }

    fn begin(&self) -> io::Result<()> {
        self.real_dirs.lock().clear();
        self.connection
            .lock()
            .take_if(|connection| !connection.is_alive());
        self.connection().map(drop)
    }

    fn accepts(&self, path: &TreePath, _: Kind) -> io::Result<()> {
        text(path.name()).map(drop)
    }

    fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        self.check_dir(dir)?;
        let ((c, name), asked) = (self.locate(dir)?, unix_seconds());
        let (handle, mut files) = (OpenFile::open_dir(&c, &name)?, Vec::new());
        let mut empty_responses = 0;
        loop {
            let more = match c.call(c.session.readdir(&handle.handle)) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
                response => response?.files,
            };
            empty_responses = if more.is_empty() {
                empty_responses + 1
            } else {
                0
            };
            if empty_responses > MAX_EMPTY_RESPONSES {
                return Err(error(
                    ErrorKind::InvalidData,
                    "the SFTP server's listing does not end",
                ));
            }
            files.extend(more);
        }
        // OpenSSH omits the entries that it cannot examine: all of them, in a directory without search permission.
        if files.is_empty()
            && let Err(error) = c.call(c.session.lstat(format!("{name}/.")))
            && matches!(
                error.kind(),
                ErrorKind::PermissionDenied | ErrorKind::NotConnected
            )
        {
            return Err(error);
        }
        files.retain(|file| !matches!(&*file.filename, "." | ".."));
        let mut entries = Vec::new();
        for mut file in files {
            // Attributes are optional in a listing.
            if file.attrs.size.is_none() || file.attrs.permissions.is_none() {
                let found =
                    unless_refused(c.call(c.session.lstat(format!("{name}/{}", file.filename))))?;
                file.attrs = found.map_or(file.attrs, |found| found.attrs);
            }
            entries.push((
                file.filename.into_bytes(),
                self.describe(&file.attrs, asked),
            ));
        }
        Ok(entries)
    }

    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        if_exists(self.lstat(path))
    }

    fn read(&self, path: &TreePath, entry: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        let (c, name) = self.locate(path)?;
        if entry.kind == Kind::Symlink {
            let target = c
                .call(c.session.readlink(name))?
                .files
                .pop()
                .ok_or(ErrorKind::InvalidData)?
                .filename;
            text(target.as_bytes())?;
            return Ok(Box::new(io::Cursor::new(target)));
        }
        Ok(Box::new(Reader::new(
            OpenFile::open(&c, &name, OpenFlags::READ)?,
            offset,
            entry.size,
        )))
    }

    fn can_resume(&self) -> bool {
        *self.resumes.lock() != Some(false)
    }

    fn write(&self, path: &TreePath, upload: &Upload, content: &mut dyn Read) -> io::Result<Entry> {
        self.write_sparse(path, upload, upload.size, &mut Dense(content))
    }

    fn stores_holes(&self) -> io::Result<bool> {
        Ok(filesystem::is_posix(&*self.connection()?))
    }

    fn write_sparse(
        &self,
        path: &TreePath,
        upload: &Upload,
        _: u64,
        content: &mut dyn Sparse,
    ) -> io::Result<Entry> {
        if upload.kind == Kind::Symlink {
            return self.write_link(path, text(&read_up_to(content, 1 << 16)?)?);
        }
        let (c, name) = self.locate(path)?;
        let mut file = match upload.offset {
            0 => OpenFile::create(&c, &name)?,
            offset => self.reopen(&c, &name, offset)?,
        };
        file.write(upload.offset, upload.size, content)
            .map_err(|cause| match cause.kind() {
                ErrorKind::Unsupported if upload.offset > 0 => error(ErrorKind::NotSeekable, cause),
                _ => cause,
            })?;
        let written = match unless_refused(c.call(c.session.fstat(&file.handle)))? {
            Some(response) => response.attrs,
            // On a gateway to an object store, the file exists only once it is closed.
            None => {
                file.sync()?;
                file.close()?;
                c.call(c.session.lstat(&name))?.attrs
            }
        };
        if let Some(mtime) = written.mtime {
            self.skew_seconds
                .store(i64::from(mtime) - unix_seconds(), Ordering::Relaxed);
        }
        // Times are whole seconds. One second back, any later write shows, and the file need not be downloaded to check.
        let before = self.describe(&written, unix_seconds());
        self.update(
            path,
            &before,
            upload.attributes,
            written.mtime.map(|mtime| mtime.saturating_sub(1)),
        )?;
        file.sync()?;
        file.close()?;
        let entry = self.lstat(path)?;
        Ok(Entry {
            stability: if entry.mtime_ns < before.mtime_ns {
                Stability::Settled
            } else {
                before.stability
            },
            ..entry
        })
    }

    fn create_dir(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        let (c, name) = self.locate(path)?;
        for (end, _) in name.match_indices('/').skip(1).filter(|_| path.is_root()) {
            unless_refused(c.call(c.session.mkdir(&name[..end], FileAttributes::empty())))?;
        }
        let permissions = attributes.mode.map(|mode| safe_mode(mode, Kind::Directory));
        self.creating(
            path,
            c.call(c.session.mkdir(
                name,
                FileAttributes {
                    permissions,
                    ..FileAttributes::empty()
                },
            )),
        )?;
        self.set_attributes(path, attributes)
    }

    fn set_attributes(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        let current = self.lstat(path)?;
        if current.kind == Kind::Symlink {
            Ok(())
        } else {
            self.update(path, &current, attributes, None)
        }
    }

    fn rename(&self, from: &TreePath, to: &TreePath, mode: Rename) -> io::Result<()> {
        let ((c, old), (_, new)) = (self.locate(from)?, self.locate(to)?);
        let replace = || c.extension("posix-rename@openssh.com", &[&old, &new]);
        match mode {
            Rename::Exchange => return Err(ErrorKind::Unsupported.into()),
            Rename::Replace if replace()? => return Ok(()),
            Rename::Replace => drop(if_exists(self.remove_file(to))?),
            // The plain rename of some servers, such as rclone's, replaces.
            Rename::NoReplace if self.stat(to)?.is_some() => {
                return Err(ErrorKind::AlreadyExists.into());
            }
            // OpenSSH's links and unlinks, which would lose a file that a user saves in between.
            Rename::NoReplace if !from.is_control() && replace()? => return Ok(()),
            Rename::NoReplace => {}
        }
        self.creating(to, c.call(c.session.rename(&old, &new)))
            .map(drop)
    }

    fn remove_file(&self, path: &TreePath) -> io::Result<()> {
        let (c, name) = self.locate(path)?;
        c.call(c.session.remove(name)).map(drop)
    }

    fn remove_dir(&self, path: &TreePath) -> io::Result<()> {
        let (c, name) = self.locate(path)?;
        self.real_dirs.lock().remove(path);
        match c.call(c.session.rmdir(name)) {
            Err(error) if error.kind() == ErrorKind::Other && !self.list(path)?.is_empty() => {
                Err(ErrorKind::DirectoryNotEmpty.into())
            }
            result => result.map(drop),
        }
    }

    fn space(&self) -> io::Result<Option<Space>> {
        filesystem::space(&*self.connection()?, &self.root)
    }

    fn is_on_other_mount(&self, dir: &TreePath) -> io::Result<bool> {
        filesystem::is_other_mount(&*self.connection()?, &self.root, &below(&self.root, dir)?)
    }

    /// `write` has already synced the content.
    fn sync(&self, paths: &[TreePath]) -> io::Result<()> {
        self.real_dirs.lock().clear();
        let dirs = Vec::from_iter(
            paths
                .iter()
                .filter_map(TreePath::parent)
                .collect::<BTreeSet<_>>(),
        );
        thread::scope(|scope| {
            let shares = dirs.chunks(dirs.len() / CONCURRENCY + 1);
            let workers = Vec::from_iter(shares.map(|share| {
                thread::Builder::new().spawn_scoped(scope, || {
                    share.iter().try_for_each(|dir| self.sync_dir(dir))
                })
            }));
            workers.into_iter().try_for_each(|worker| {
                worker
                    .map_err(polyfs_threads::refused)?
                    .join()
                    .expect("syncing does not panic")
            })
        })
    }
}

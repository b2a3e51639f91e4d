//! A directory on an FTP server, for one-way mirrors and restores.

mod listing;
mod pool;
#[cfg(test)]
mod tests;
mod transfer;

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read, Write},
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use polyfs_mirror::{
    Attributes, CONTROL_DIR, Capabilities, Entry, Kind, Remote, Rename, TreePath, Upload, Version,
};
use suppaftp::{FtpError, FtpStream, TlsStream, TransferStream};

use self::{
    listing::Listed,
    pool::{Lease, MAX_CONNECTIONS, Pool},
    transfer::Transfer,
};
use crate::{
    support::{below, error, if_exists, read_up_to, safe_mode, text, unless_refused},
    target::Address,
};

/// Stands for the dot files of a server that hides them, so that a restore reports them. No file can have this name.
const HIDDEN_NAMES: &str = ".* ";

struct Listing {
    entries: BTreeMap<Vec<u8>, Listed>,
    /// The server's admission that entries are missing.
    reservation: Option<String>,
}

pub(crate) struct Ftp {
    pool: Pool,
    /// The URL's path: relative to the login directory, unless it starts with a slash.
    path: String,
    root: OnceLock<String>,
    /// Only listings show links and modes. They are kept for one batch, and follow this remote's own changes.
    listings: Mutex<BTreeMap<TreePath, Listing>>,
    /// Whether this server's listings include `.`.
    lists_dot: AtomicBool,
    /// Whether `LIST -a` has ever shown anything.
    lists_all: AtomicBool,
    /// Whether the server refused the first `MLSD`.
    lacks_mlsd: OnceLock<bool>,
    /// Whether `MLST` works for the top directory.
    has_mlst: OnceLock<bool>,
}

impl Ftp {
    pub(crate) fn new(address: Address) -> Self {
        Self {
            path: address.path.clone(),
            pool: Pool::new(address),
            root: OnceLock::new(),
            listings: Mutex::default(),
            lists_dot: AtomicBool::new(false),
            lists_all: AtomicBool::new(false),
            lacks_mlsd: OnceLock::new(),
            has_mlst: OnceLock::new(),
        }
    }

    /// The server's absolute name for a path.
    fn name(&self, path: &TreePath) -> io::Result<String> {
        self.accepts(path, Kind::File)?;
        if let Some(root) = self.root.get() {
            return below(root, path);
        }
        let home = self.pool.call(FtpStream::pwd)?;
        let root = || {
            if self.path.starts_with('/') {
                self.path.clone()
            } else {
                format!("{}/{}", home.trim_end_matches('/'), self.path)
            }
        };
        below(self.root.get_or_init(root), path)
    }

    /// Lists the lease's current directory, with its dot files if the server can.
    fn fetch_lines(&self, lease: &mut Lease<'_>, name: &str) -> io::Result<Transfer> {
        let mut found = lease.call(|ftp| transfer::fetch(ftp, "LIST -a", name))?;
        let shows_any = found.as_ref().is_some_and(|it| !it.lines.is_empty());
        // Some servers take the option for a name. On the others, a plain LIST would lose the dot files.
        if !self.lists_all.fetch_or(shows_any, Ordering::Relaxed) && !shows_any {
            found = lease.call(|ftp| transfer::fetch(ftp, "LIST", name))?;
        }
        found.ok_or_else(|| {
            error(
                ErrorKind::Other,
                format!("the FTP server refuses to list {name}"),
            )
        })
    }

    fn fetch_listing(&self, dir: &TreePath) -> io::Result<Listing> {
        let name = self.name(dir)?;
        let mut lease = self.pool.lease()?;
        // An argument of LIST would be taken for a pattern.
        lease.call(|ftp| ftp.cwd(&name))?;
        let Transfer { lines, reservation } = self.fetch_lines(&mut lease, &name)?;
        let mut entries = BTreeMap::new();
        for line in lines.iter().filter(|line| !line.starts_with("total ")) {
            let (name, listed) = listing::parse(line).ok_or_else(|| {
                error(
                    ErrorKind::InvalidData,
                    format!("cannot parse the listing line \"{line}\""),
                )
            })?;
            entries.insert(name.into_bytes(), listed);
        }
        // vsftpd reports success for a directory that it cannot read.
        let has_dot = entries.contains_key(&b"."[..]);
        if self.lists_dot.fetch_or(has_dot, Ordering::Relaxed) && entries.is_empty() {
            return Err(error(
                ErrorKind::PermissionDenied,
                format!("the FTP server cannot read {name}"),
            ));
        }
        entries.retain(|name, _| name != b"." && name != b"..");
        Ok(Listing {
            entries,
            reservation,
        })
    }

    /// The number of names without a leading dot in `MLSD`, or 0 if the server cannot tell.
    fn count_entries(&self, dir: &TreePath) -> io::Result<usize> {
        if self.lacks_mlsd.get() == Some(&true) {
            return Ok(0);
        }
        let name = self.name(dir)?;
        let found = self.pool.call(|ftp| {
            ftp.cwd(&name)
                .and_then(|()| transfer::fetch(ftp, "MLSD", &name))
        })?;
        self.lacks_mlsd.get_or_init(|| found.is_none());
        Ok(found
            .iter()
            .flat_map(|it| &it.lines)
            .filter(|line| listing::is_visible_entry(line))
            .count())
    }

    /// A directory's entries, or an error if there is any sign that some are missing.
    fn complete_listing(&self, dir: &TreePath) -> io::Result<BTreeMap<Vec<u8>, Listed>> {
        // A limit on LIST need not be announced. The mirror's own directories change while they are listed.
        let expected = if dir.is_control() {
            0
        } else {
            self.count_entries(dir)?
        };
        let Listing {
            mut entries,
            reservation,
        } = self.fetch_listing(dir)?;
        let found = entries
            .keys()
            .filter(|name| !name.starts_with(b"."))
            .count();
        let shortfall =
            (found < expected).then(|| format!("LIST shows {found} of {expected} names"));
        if let Some(evidence) = reservation.or(shortfall) {
            return Err(error(
                ErrorKind::InvalidData,
                format!(
                    "the FTP server's listing is incomplete ({evidence}); raise its limit, which is LimitRecursion in Pure-FTPd"
                ),
            ));
        }
        if dir.is_root()
            && !entries.contains_key(CONTROL_DIR.as_bytes())
            && self.stat(&TreePath::new(CONTROL_DIR)?)?.is_some()
        {
            entries.insert(HIDDEN_NAMES.into(), Listed::new(Kind::File, 0));
        }
        Ok(entries)
    }

    /// The path's line in its directory's listing. Fails with `NotFound` unless all ancestors are real directories.
    fn listed(&self, path: &TreePath) -> io::Result<Option<Listed>> {
        let Some(dir) = path.parent() else {
            return Ok(None);
        };
        if !self.listings.lock().contains_key(&dir) {
            self.stat(&dir)?
                .filter(Entry::is_dir)
                .ok_or(ErrorKind::NotFound)?;
        }
        let mut listings = self.listings.lock();
        if !listings.contains_key(&dir) {
            listings.insert(dir.clone(), self.fetch_listing(&dir)?);
        }
        let Listing {
            entries,
            reservation,
        } = &listings[&dir];
        let (listed, is_partial) = (entries.get(path.name()).cloned(), reservation.is_some());
        drop(listings);
        if listed.is_some() || !is_partial {
            return Ok(listed);
        }
        // The commands that find an unlisted name would follow a link.
        let name = self.name(path)?;
        let facts = unless_refused(self.pool.call(|ftp| ftp.mlst(Some(&name))))?;
        Ok(facts
            .filter(|line| listing::is_link(line))
            .map(|_| Listed::new(Kind::Special, 0)))
    }

    /// Whether `MLST` shows that a name does not exist. That saves a failed `CWD`, which Pure-FTPd answers ever more slowly.
    fn is_known_absent(&self, name: &str) -> io::Result<bool> {
        let exists = |name| {
            Ok::<_, io::Error>(unless_refused(self.pool.call(|ftp| ftp.mlst(name)))?.is_some())
        };
        if self.has_mlst.get().is_none() {
            let works = exists(Some("/"))?;
            self.has_mlst.get_or_init(|| works);
        }
        Ok(self.has_mlst.get() == Some(&true) && !exists(Some(name))?)
    }

    /// The server's name for a path that leads through no link.
    fn locate(&self, path: &TreePath) -> io::Result<String> {
        self.listed(path)?;
        self.name(path)
    }

    /// Updates the cached listing, and returns the previous line.
    fn note(&self, path: &TreePath, listed: Option<Listed>) -> Option<Listed> {
        let mut listings = self.listings.lock();
        let listing = &mut listings.get_mut(&path.parent()?)?.entries;
        match listed {
            Some(listed) => listing.insert(path.name().to_vec(), listed),
            None => listing.remove(path.name()),
        }
    }

    /// Adds the modification time, which listings round to minutes or days.
    fn describe(&self, path: Option<&TreePath>, listed: &Listed) -> io::Result<Entry> {
        let mut seconds = 0;
        if let Some(path) = path.filter(|_| listed.kind == Kind::File) {
            let time = unless_refused(
                self.name(path)
                    .and_then(|name| self.pool.call(|ftp| ftp.mdtm(name))),
            )?;
            seconds = time.map_or(0, |time| {
                time.duration_since(jiff::civil::datetime(1970, 1, 1, 0, 0, 0, 0))
                    .as_secs()
            });
        }
        let size = if listed.kind == Kind::Symlink {
            listed.target.len() as u64
        } else {
            listed.size
        };
        Ok(Entry {
            mtime_ns: seconds.saturating_mul(1_000_000_000),
            attributes: Attributes {
                mode: listed.mode,
                owner: None,
            },
            ..Entry::new(
                listed.kind,
                size,
                Version::of(format!("{size} {seconds} {}", listed.target).as_bytes()),
            )
        })
    }
}

/// A download, which releases its connection at the end of the file.
struct Download<'a, T: TlsStream>(Option<(TransferStream<T>, Lease<'a>)>);

impl<T: TlsStream> Read for Download<'_, T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some((stream, lease)) = self.0.as_mut().filter(|_| !buffer.is_empty()) else {
            return Ok(0);
        };
        let count = lease.call(|_| stream.read(buffer).map_err(FtpError::ConnectionError))?;
        if let Some((stream, mut lease)) = self.0.take_if(|_| count == 0) {
            lease.call(|_| stream.finish())?;
        }
        Ok(count)
    }
}

impl<T: TlsStream> Drop for Download<'_, T> {
    fn drop(&mut self) {
        if let Some((_, lease)) = &mut self.0 {
            lease.disconnect();
        }
    }
}

impl Remote for Ftp {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            concurrency: MAX_CONNECTIONS,
            slow_reads: true,
            two_way: false,
            ..Capabilities::default()
        }
    }

    fn end(&self) {
        self.listings.lock().clear();
    }

    fn accepts(&self, path: &TreePath, kind: Kind) -> io::Result<()> {
        if path.as_bytes() == HIDDEN_NAMES.as_bytes() {
            return Err(error(
                ErrorKind::InvalidFilename,
                "the FTP server hides the names that start with a dot; configure it to list them",
            ));
        }
        // Servers trim commands, and some take a backslash for a separator.
        let illegal = |name: &str| {
            name.contains(char::is_control)
                || name.ends_with(' ')
                || name.split('\\').any(|part| part == "..")
        };
        if text(path.as_bytes())?.split('/').any(illegal) {
            return Err(error(
                ErrorKind::InvalidFilename,
                "FTP cannot carry control characters, a final space or ..\\ in a name",
            ));
        }
        if kind == Kind::Symlink {
            return Err(error(
                ErrorKind::Unsupported,
                "FTP cannot create symbolic links",
            ));
        }
        Ok(())
    }

    fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        self.stat(dir)?
            .filter(Entry::is_dir)
            .ok_or(ErrorKind::NotFound)?;
        self.complete_listing(dir)?
            .into_iter()
            .map(|(name, listed)| {
                self.describe(dir.join(&name).ok().as_ref(), &listed)
                    .map(|entry| (name, entry))
            })
            .collect()
    }

    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        let Some(mut listed) = if_exists(self.listed(path))? else {
            return Ok(None);
        };
        let name = self.name(path)?;
        if listed.is_none() && !path.is_root() && self.is_known_absent(&name)? {
            return Ok(None);
        }
        // An unlisted name may be new, hidden, or another spelling of a listed one.
        if listed.is_none() && unless_refused(self.pool.call(|ftp| ftp.cwd(&name)))?.is_some() {
            listed = Some(Listed::new(Kind::Directory, 0));
        } else if listed
            .as_ref()
            .is_none_or(|listed| listed.kind == Kind::File)
            && let Some(size) = unless_refused(self.pool.call(|ftp| ftp.size(&name)))?
        {
            listed
                .get_or_insert_with(|| Listed::new(Kind::File, 0))
                .size = size as u64;
        }
        listed
            .map(|listed| self.describe(Some(path), &listed))
            .transpose()
    }

    fn read(&self, path: &TreePath, _: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        if let Some(link) = self
            .listed(path)?
            .filter(|listed| listed.kind == Kind::Symlink)
        {
            return Ok(Box::new(io::Cursor::new(link.target)));
        }
        let (name, offset) = (
            self.name(path)?,
            usize::try_from(offset).map_err(io::Error::other)?,
        );
        let mut lease = self.pool.lease()?;
        let stream = lease.call(|ftp| {
            ftp.resume_transfer(offset)
                .and_then(|()| ftp.retr_as_stream(name))
        })?;
        Ok(Box::new(Download(Some((stream, lease)))))
    }

    fn write(&self, path: &TreePath, upload: &Upload, content: &mut dyn Read) -> io::Result<Entry> {
        self.accepts(path, upload.kind)?;
        let (name, offset) = (
            self.name(path)?,
            usize::try_from(upload.offset).map_err(io::Error::other)?,
        );
        if self.listed(path)?.is_some() && offset == 0 {
            self.remove_file(path)?;
        }
        let mut lease = self.pool.lease()?;
        let mut stream = match lease.call(|ftp| {
            ftp.resume_transfer(offset)
                .and_then(|()| ftp.put_with_stream(&name))
        }) {
            Err(cause) if offset > 0 && cause.kind() == ErrorKind::Other => {
                return Err(error(ErrorKind::NotSeekable, cause));
            }
            opened => opened?,
        };
        let sent = loop {
            let data = read_up_to(content, 1 << 17).inspect_err(|_| lease.disconnect())?;
            let sent = stream.write_all(&data);
            if data.is_empty() || sent.is_err() {
                break sent;
            }
        };
        // The final response explains a failed write, such as a full disk.
        lease.call(|_| stream.finish().and(sent.map_err(FtpError::ConnectionError)))?;
        drop(lease);
        self.note(path, Some(Listed::new(Kind::File, upload.size)));
        self.set_attributes(path, upload.attributes)?;
        let entry = self.stat(path)?.ok_or(ErrorKind::NotFound)?;
        if offset > 0 && entry.size != upload.size {
            return Err(error(ErrorKind::NotSeekable, "the FTP server ignored REST"));
        }
        Ok(entry)
    }

    fn create_dir(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        let name = self.locate(path)?;
        for (end, _) in name.match_indices('/').skip(1).filter(|_| path.is_root()) {
            unless_refused(self.pool.call(|ftp| ftp.mkdir(&name[..end])))?;
        }
        match self.pool.call(|ftp| ftp.mkdir(&name)) {
            Err(cause) if cause.kind() == ErrorKind::Other && self.stat(path)?.is_some() => {
                return Err(ErrorKind::AlreadyExists.into());
            }
            result => result?,
        }
        self.note(path, Some(Listed::new(Kind::Directory, 0)));
        self.set_attributes(path, attributes)
    }

    fn set_attributes(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        let listed = self
            .listed(path)?
            .filter(|listed| listed.kind != Kind::Symlink);
        let Some((listed, mode)) = listed.zip(attributes.mode) else {
            return Ok(());
        };
        let (name, mode) = (self.name(path)?, safe_mode(mode, listed.kind) & 0o777);
        if unless_refused(
            self.pool
                .call(|ftp| ftp.site(format!("CHMOD {mode:o} {name}"))),
        )?
        .is_some()
        {
            self.note(
                path,
                Some(Listed {
                    mode: Some(mode),
                    ..listed
                }),
            );
        }
        Ok(())
    }

    fn rename(&self, from: &TreePath, to: &TreePath, mode: Rename) -> io::Result<()> {
        let (old, new) = (self.locate(from)?, self.locate(to)?);
        let rename = |old: &str, new: &str| self.pool.call(|ftp| ftp.rename(old, new));
        match mode {
            Rename::Exchange => return Err(ErrorKind::Unsupported.into()),
            Rename::NoReplace if self.stat(to)?.is_some() => {
                return Err(ErrorKind::AlreadyExists.into());
            }
            Rename::NoReplace => rename(&old, &new)?,
            Rename::Replace if unless_refused(rename(&old, &new))?.is_some() => {}
            // Windows servers do not replace.
            Rename::Replace => {
                let aside = format!("{old}.old");
                rename(&new, &aside)?;
                rename(&old, &new).inspect_err(|_| drop(rename(&aside, &new)))?;
                self.pool.call(|ftp| ftp.rm(&aside))?;
            }
        }
        self.note(to, self.note(from, None));
        Ok(())
    }

    fn remove_file(&self, path: &TreePath) -> io::Result<()> {
        let name = self.locate(path)?;
        self.pool.call(|ftp| ftp.rm(name))?;
        self.note(path, None);
        Ok(())
    }

    fn remove_dir(&self, path: &TreePath) -> io::Result<()> {
        let (name, root) = (self.locate(path)?, self.name(&TreePath::root())?);
        match self
            .pool
            .call(|ftp| ftp.cwd(root).and_then(|()| ftp.rmdir(name)))
        {
            Err(cause)
                if cause.kind() == ErrorKind::Other
                    && !self.fetch_listing(path)?.entries.is_empty() =>
            {
                return Err(ErrorKind::DirectoryNotEmpty.into());
            }
            result => result?,
        }
        self.note(path, None);
        self.listings.lock().remove(path);
        Ok(())
    }

    /// FTP has no such command.
    fn sync(&self, _: &[TreePath]) -> io::Result<()> {
        self.listings.lock().clear();
        Ok(())
    }
}

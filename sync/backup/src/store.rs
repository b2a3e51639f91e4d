//! Files on a mirror target, with retries. A file appears whole and durable, or not at all.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use polyfs_mirror::{Attributes, Entry, Remote, Rename, TreePath, Upload, Writes};
use polyfs_threads::parallel;

use crate::error::{Error, Result};
use crate::throttle::{Paced, Throttle};

/// Only from inside the control directory does every target rename without replacing.
pub(crate) const STAGING_DIR: &str = ".polyfs-mirror/backup";
/// Two equal copies, because nothing can be read without the key.
pub(crate) const KEY_FILES: [&str; 2] = ["key", "key.bak"];
/// Small requests in flight.
pub(crate) const THREADS: usize = 8;
/// The pauses double from one second.
const RETRIES: u32 = 6;
/// Far above any manifest.
const FILE_BYTES_MAX: u64 = 1 << 30;

pub(crate) struct Store {
    remote: Arc<dyn Remote>,
    /// Until the target has responded once, a failure is more likely a mistake than an outage.
    has_responded: AtomicBool,
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) throttle: Option<Throttle>,
}

fn tree_path(path: &str) -> TreePath {
    TreePath::new(path).expect("the repository's names are valid")
}

fn with_mode(mode: u32) -> Attributes {
    Attributes {
        mode: Some(mode),
        owner: None,
    }
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Store {
    pub(crate) fn new(remote: Arc<dyn Remote>) -> Self {
        Self {
            remote,
            has_responded: AtomicBool::new(false),
            sent_bytes: AtomicU64::new(0),
            throttle: None,
        }
    }

    pub(crate) fn connect(&self) -> Result<()> {
        self.has_responded.store(false, Ordering::Relaxed);
        let begun = self.remote.begin();
        begun.map_err(|cause| Error::Target("reach the target".into(), cause))
    }

    pub(crate) fn keeps_removed_files(&self) -> bool {
        self.remote.keeps_removed_files()
    }

    /// Lets the target be unmounted.
    pub(crate) fn disconnect(&self) {
        self.remote.end();
    }

    fn retry<T>(&self, verb: &str, path: &str, call: &dyn Fn() -> io::Result<T>) -> Result<T> {
        let mut retries = 0;
        loop {
            let error = match call() {
                Ok(value) => {
                    self.has_responded.store(true, Ordering::Relaxed);
                    return Ok(value);
                }
                Err(error) => error,
            };
            let is_transient = matches!(
                error.kind(),
                ErrorKind::NotConnected | ErrorKind::TimedOut | ErrorKind::ResourceBusy
            );
            if !is_transient || retries == RETRIES || !self.has_responded.load(Ordering::Relaxed) {
                let path = if path.is_empty() { "the target" } else { path };
                return Err(Error::Target(format!("{verb} {path}"), error));
            }
            tracing::warn!(path, %error, "the target failed; retrying");
            std::thread::sleep(Duration::from_secs(1 << retries));
            retries += 1;
            // If this fails, so does the next attempt.
            drop(self.remote.begin());
        }
    }

    /// A directory that does not exist is empty.
    pub(crate) fn list(&self, dir: &str) -> Result<Vec<(String, Entry)>> {
        let path = tree_path(dir);
        let found = self.retry("list", dir, &|| if_exists(self.remote.list(&path)))?;
        let named = |(name, entry): (Vec<u8>, Entry)| {
            path.join(&name).ok()?;
            Some((String::from_utf8(name).ok()?, entry))
        };
        Ok(found.into_iter().flatten().filter_map(named).collect())
    }

    /// Whether a key file can be read, so that a failure is not one of the whole target.
    fn is_working(&self) -> bool {
        KEY_FILES.into_iter().map(tree_path).any(|path| {
            let entry = self.remote.stat(&path).ok().flatten();
            entry.is_some_and(|it| self.remote.read_range(&path, &it, 0..1).is_ok())
        })
    }

    /// Blames a failed read on its file if the target works.
    fn blame(&self, path: &str, error: Error) -> Error {
        let is_outage = |kind| match kind {
            ErrorKind::NotConnected | ErrorKind::TimedOut => true,
            // A server may fail for one object forever. A repair removes no pack, so a wrong guess about one is harmless.
            ErrorKind::ResourceBusy => !path.starts_with("packs/"),
            _ => false,
        };
        match error {
            Error::Target(_, cause) if !is_outage(cause.kind()) && self.is_working() => {
                Error::Unreadable(path.into(), cause)
            }
            error => error,
        }
    }

    /// The error for a needed file that was not found.
    pub(crate) fn missing(&self, path: &str) -> Error {
        match self.is_working() {
            true => Error::Missing(path.into()),
            false => Error::Target(
                format!("read {path}"),
                io::Error::other("the repository has disappeared"),
            ),
        }
    }

    pub(crate) fn stat(&self, path: &str) -> Result<Option<Entry>> {
        self.retry("read", path, &|| self.remote.stat(&tree_path(path)))
            .map_err(|error| self.blame(path, error))
    }

    /// The part of a range that lies within the file. `None` if the file has gone.
    pub(crate) fn read_range(
        &self,
        path: &str,
        entry: &Entry,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>> {
        let range = range.start.min(entry.size)..range.end.min(entry.size);
        if let Some(throttle) = &self.throttle {
            throttle.wait(range.end.saturating_sub(range.start));
        }
        self.retry("read", path, &|| {
            let file = tree_path(path);
            if_exists(self.remote.read_range(&file, entry, range.clone()))
        })
        .map_err(|error| self.blame(path, error))
    }

    pub(crate) fn read(&self, path: &str) -> Result<Option<Vec<u8>>> {
        match self.stat(path)? {
            Some(entry) if !entry.is_dir() => self.read_range(path, &entry, 0..FILE_BYTES_MAX),
            _ => Ok(None),
        }
    }

    /// Creates the repository's own directory, unless it exists.
    pub(crate) fn create_root(&self) -> Result<()> {
        self.retry("create", "", &|| self.make_dir(&TreePath::root()))
    }

    fn make_dir(&self, dir: &TreePath) -> io::Result<()> {
        if self.remote.stat(dir)?.is_some() {
            return Ok(());
        }
        match self.remote.create_dir(dir, with_mode(0o700)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }

    /// Runs `create`, and again after making the directories above `path`. A missing root stays an error.
    fn with_parents(&self, path: &TreePath, create: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        if if_exists(create())?.is_some() {
            return Ok(());
        }
        let parents = Vec::from_iter(path.ancestors().filter(|it| !it.is_root()));
        parents.iter().rev().try_for_each(|it| self.make_dir(it))?;
        create()
    }

    fn upload(&self, path: &TreePath, bytes: &[u8], mode: Rename) -> io::Result<()> {
        let replaces = match mode {
            Rename::Replace => self.remote.stat(path)?.map(|it| it.version),
            _ => None,
        };
        let upload = Upload {
            attributes: with_mode(0o600),
            replaces,
            ..Upload::file(bytes.len() as u64)
        };
        self.with_parents(path, &|| {
            let throttle = self.throttle.as_ref();
            self.remote
                .write(path, &upload, &mut Paced { bytes, throttle })
                .map(drop)
        })
    }

    fn publish(&self, path: &TreePath, bytes: &[u8], mode: Rename) -> io::Result<()> {
        if self.remote.capabilities().writes != Writes::Staged {
            return self.upload(path, bytes, mode);
        }
        let staged = [tree_path(&format!(
            "{STAGING_DIR}/{:016x}",
            rand::random::<u64>()
        ))];
        let result = self
            .upload(&staged[0], bytes, Rename::NoReplace)
            .and_then(|()| {
                self.remote.sync(&staged)?;
                self.with_parents(path, &|| self.remote.rename(&staged[0], path, mode))
            });
        if result.is_err() {
            // Prune removes what this cannot.
            drop(self.remote.remove_file(&staged[0]));
        }
        result
    }

    /// Creates a file. Returns false if another content has taken the name.
    pub(crate) fn create(&self, path: &str, bytes: &[u8]) -> Result<bool> {
        let file = tree_path(path);
        let is_new = self.retry("write", path, &|| match self.publish(
            &file,
            bytes,
            Rename::NoReplace,
        ) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            result => result.map(|()| true),
        })?;
        let length = bytes.len() as u64;
        self.sent_bytes.fetch_add(length, Ordering::Relaxed);
        // An earlier attempt may have succeeded without a response.
        if !is_new && self.read(path)?.as_deref() != Some(bytes) {
            return Ok(false);
        }
        self.sync(path).map(|()| true)
    }

    /// Creates a file, or replaces it atomically.
    pub(crate) fn replace(&self, path: &str, bytes: &[u8]) -> Result<()> {
        let file = tree_path(path);
        self.retry("replace", path, &|| {
            self.publish(&file, bytes, Rename::Replace)
        })?;
        self.sync(path)
    }

    fn sync(&self, path: &str) -> Result<()> {
        let file = tree_path(path);
        let mut names = Vec::from_iter(file.ancestors().filter(|it| !it.is_root()));
        names.push(file);
        self.retry("sync", path, &|| self.remote.sync(&names))
    }

    /// Creates a file whose name is random.
    pub(crate) fn create_unique(&self, path: &str, bytes: &[u8]) -> Result<()> {
        let taken = || Error::Target(format!("write {path}"), ErrorKind::AlreadyExists.into());
        self.create(path, bytes)?.then_some(()).ok_or_else(taken)
    }

    /// Durably removes those of the files that exist.
    pub(crate) fn remove(&self, paths: &[String]) -> Result<()> {
        let Some(first) = paths.first() else {
            return Ok(());
        };
        parallel::try_for_each(THREADS, paths, &|path| {
            let remove = || if_exists(self.remote.remove_file(&tree_path(path))).map(drop);
            self.retry("remove", path, &remove)
        })?;
        let names = Vec::from_iter(paths.iter().map(|it| tree_path(it)));
        self.retry("sync", first, &|| self.remote.sync(&names))
    }
}

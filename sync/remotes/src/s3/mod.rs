//! A prefix in an S3 bucket.
//!
//! Files are plain objects. A directory exists if it has objects, or a marker under the control directory.

mod bucket;
mod client;
mod endpoint;
mod failure;
mod layout;
mod listing;
mod metadata;
mod multipart;
mod pager;
#[cfg(test)]
mod tests;
mod throttle;
mod tree_scan;
mod xml;

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind, Read},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_mirror::{
    Attributes, CONTROL_DIR, Capabilities, Entry, Kind, Remote, Rename, TreeListing, TreePath,
    Upload, Writes,
};

pub(crate) use self::endpoint::Addressing;
use self::{
    bucket::{Bucket, Expected},
    client::Client,
    layout::{Layout, portable},
    listing::Level,
    metadata::{Metadata, Object, directory},
    multipart::{Multipart, PART_BYTES},
    throttle::Timing,
    tree_scan::TreeScanner,
};
use crate::{
    Settings,
    support::{error, read_up_to, unless_refused},
    target::Address,
};

/// S3 allows 1,024, and a key must still fit after a move to the trash.
const MAX_KEY_BYTES: usize = 920;
/// S3's limit for a server-side copy.
const MAX_COPY_BYTES: u64 = 5_000_000_000;

pub(crate) struct S3 {
    bucket: Bucket,
    layout: Layout,
    scanner: Mutex<TreeScanner>,
    /// The paths that listings have shown as both an object and a prefix.
    ambiguous: Mutex<BTreeSet<TreePath>>,
    /// The directories listed in this round, whose children are therefore in `ambiguous` if they belong there.
    listed: Mutex<BTreeSet<TreePath>>,
}

impl S3 {
    /// Without `addressing`, the first request finds out which one the server accepts.
    pub(crate) fn new(
        address: &Address,
        settings: &Settings,
        addressing: Option<Addressing>,
    ) -> anyhow::Result<Self> {
        Self::with_timing(
            &address.host,
            &address.path,
            settings,
            addressing,
            Timing::default(),
        )
    }

    fn with_timing(
        bucket: &str,
        prefix: &str,
        settings: &Settings,
        addressing: Option<Addressing>,
        timing: Timing,
    ) -> anyhow::Result<Self> {
        let layout = Layout::new(prefix)?;
        let client = Client::new(bucket, &layout.prefix, settings, addressing, timing)?;
        Ok(Self {
            bucket: Bucket::new(bucket, client, layout.probe()),
            layout,
            scanner: Mutex::default(),
            ambiguous: Mutex::default(),
            listed: Mutex::default(),
        })
    }

    fn put_marker(
        &self,
        dir: &TreePath,
        attributes: Attributes,
        expected: Expected,
    ) -> io::Result<()> {
        let (key, metadata) = (
            self.layout.marker(dir)?,
            Metadata::new(Kind::Directory, attributes),
        );
        self.bucket
            .put(&key, Bytes::new(), metadata, expected)
            .map(drop)
    }

    fn has_objects(&self, dir: &TreePath) -> io::Result<bool> {
        listing::has_objects(&self.bucket.client, &self.layout.contents(dir)?)
    }

    fn note_ambiguous(&self, dir: &TreePath, entries: &[(Vec<u8>, Entry)]) {
        let found = entries
            .iter()
            .filter(|(_, entry)| entry.kind == Kind::Special);
        self.ambiguous
            .lock()
            .extend(found.filter_map(|(name, _)| dir.join(name).ok()));
    }

    /// Fails if an object is also a prefix. Looking costs a listing, so that needs a reason for suspicion.
    fn check_unambiguous(&self, path: &TreePath, object: &Object) -> io::Result<()> {
        let is_unlisted = !self
            .listed
            .lock()
            .contains(&path.parent().unwrap_or_default());
        let is_suspect = self.ambiguous.lock().contains(path) || object.is_foreign() && is_unlisted;
        if path.is_control() || !is_suspect {
            return Ok(());
        }
        if !self.has_objects(path)? {
            self.ambiguous.lock().remove(path);
            return Ok(());
        }
        // A path that the mirror wrote has stopped following its source, which is worse than a skipped foreign key.
        let is_foreign =
            object.is_foreign() && self.bucket.head(&self.layout.marker(path)?)?.is_none();
        Err(error(
            if is_foreign {
                ErrorKind::InvalidFilename
            } else {
                ErrorKind::InvalidData
            },
            format!(
                "{} is both an object and a prefix; rename one",
                self.layout.key(path)?
            ),
        ))
    }

    /// Copies an object through this machine.
    fn rewrite(
        &self,
        from: &TreePath,
        entry: &Entry,
        to: &TreePath,
        attributes: Attributes,
    ) -> io::Result<()> {
        let upload = Upload {
            kind: entry.kind,
            attributes,
            replaces: (from == to).then_some(entry.version),
            ..Upload::file(entry.size)
        };
        self.write(to, &upload, &mut self.read(from, entry, 0)?)
            .map(drop)
    }
}

impl Remote for S3 {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            writes: Writes::Atomic,
            concurrency: 16,
            stable_reads: true,
            brief_listings: true,
            slow_reads: true,
            ..Capabilities::default()
        }
    }

    fn begin(&self) -> io::Result<()> {
        self.listed.lock().clear();
        Ok(())
    }

    fn keeps_removed_files(&self) -> bool {
        self.bucket
            .is_versioned
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    fn accepts(&self, path: &TreePath, _: Kind) -> io::Result<()> {
        if self.layout.key(path)?.len() > MAX_KEY_BYTES {
            return Err(error(
                ErrorKind::InvalidFilename,
                format!("the S3 key would be longer than {MAX_KEY_BYTES} bytes"),
            ));
        }
        Ok(())
    }

    fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        let entries = listing::list(&self.bucket.client, &self.layout, dir)?;
        let entries = Vec::from_iter(
            entries
                .into_iter()
                .map(|(name, entry)| (name.into_bytes(), entry)),
        );
        self.note_ambiguous(dir, &entries);
        self.listed.lock().insert(dir.clone());
        Ok(entries)
    }

    fn list_tree(&self, known_paths: usize, budget: Duration) -> io::Result<TreeListing> {
        let listing =
            self.scanner
                .lock()
                .advance(&self.bucket.client, &self.layout, known_paths, budget)?;
        if let TreeListing::Complete(dirs) = &listing {
            for (dir, entries) in dirs {
                self.note_ambiguous(dir, entries);
            }
        }
        Ok(listing)
    }

    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        if path.is_root() {
            return self.has_objects(path).map(|_| Some(directory()));
        }
        if let Some(object) = self.bucket.object(&self.layout.key(path)?)? {
            return self
                .check_unambiguous(path, &object)
                .map(|()| Some(object.entry()));
        }
        if !path.is_control()
            && let Some(marker) = self.bucket.head(&self.layout.marker(path)?)?
        {
            return Ok(Some(Entry {
                attributes: marker.entry().attributes,
                ..directory()
            }));
        }
        // The control directory always counts as present, which saves listing it.
        Ok((path.as_bytes() == CONTROL_DIR.as_bytes() || self.has_objects(path)?).then(directory))
    }

    fn read(&self, path: &TreePath, entry: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        let key = self.layout.key(path)?;
        Ok(Box::new(self.bucket.get(
            &key,
            Some(entry.version),
            offset,
        )?))
    }

    fn read_range(&self, path: &TreePath, entry: &Entry, range: Range<u64>) -> io::Result<Vec<u8>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let (key, last) = (self.layout.key(path)?, Some(range.end - 1));
        let mut download = self
            .bucket
            .get_until(&key, Some(entry.version), range.start, last)?;
        read_up_to(&mut download, range.end - range.start)
    }

    fn write(&self, path: &TreePath, upload: &Upload, content: &mut dyn Read) -> io::Result<Entry> {
        let (key, metadata) = (
            self.layout.key(path)?,
            Metadata::new(upload.kind, upload.attributes),
        );
        let expected = Expected::from(upload.replaces);
        let version = if upload.size > PART_BYTES {
            Multipart::open(&self.bucket, &key, &self.layout.progress(path), metadata)?.finish(
                upload.size,
                content,
                expected,
            )?
        } else {
            let _permit = self.bucket.reserve(upload.size);
            let data = read_up_to(content, upload.size + 1)?;
            match self.bucket.put(&key, data.into(), metadata, expected) {
                Err(cause)
                    if cause.kind() == ErrorKind::AlreadyExists
                        && upload.replaces.is_none()
                        && self.stat(path)?.is_none() =>
                {
                    return Err(error(
                        ErrorKind::ResourceBusy,
                        "the S3 server still has an empty directory of this name; try again in a few minutes",
                    ));
                }
                result => result?,
            }
        };
        Ok(Entry {
            attributes: upload.attributes,
            ..Entry::new(upload.kind, upload.size, version)
        })
    }

    fn create_dir(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        if path.is_root() || path.is_control() {
            Ok(())
        } else {
            self.put_marker(path, attributes, Expected::Absent)
        }
    }

    fn set_attributes(&self, path: &TreePath, new: Attributes) -> io::Result<()> {
        // A prefix has no attributes.
        if path.is_root() {
            return Ok(());
        }
        let entry = self.stat(path)?.ok_or(ErrorKind::NotFound)?;
        let attributes = Attributes {
            mode: new.mode.or(entry.attributes.mode),
            owner: new.owner.or(entry.attributes.owner),
        };
        if entry.is_dir() {
            return self.put_marker(path, attributes, Expected::Anything);
        }
        // A server-side copy could change the metadata, but not conditionally on every server.
        self.rewrite(path, &entry, path, attributes)
    }

    fn rename(&self, from: &TreePath, to: &TreePath, mode: Rename) -> io::Result<()> {
        if mode != Rename::NoReplace {
            return Err(ErrorKind::Unsupported.into());
        }
        let (old, new) = (self.layout.key(from)?, self.layout.key(to)?);
        let entry = self
            .bucket
            .object(&old)?
            .ok_or(ErrorKind::NotFound)?
            .entry();
        if entry.size > MAX_COPY_BYTES {
            self.bucket.check(&new, Expected::Absent)?;
            self.rewrite(from, &entry, to, entry.attributes)?;
        } else {
            self.bucket.copy(&old, &new)?;
        }
        self.bucket.delete(&old, Some(entry.version))
    }

    fn remove_file(&self, path: &TreePath) -> io::Result<()> {
        self.bucket.delete(&self.layout.key(path)?, None)
    }

    fn remove_dir(&self, path: &TreePath) -> io::Result<()> {
        // Keys that are not paths stay, and so keep the prefix alive. Waiting for them would fail forever.
        if self
            .list(path)?
            .iter()
            .any(|(name, _)| path.join(name).is_ok())
        {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        // SeaweedFS deletes an emptied directory later and by name, even if that is an object's by then. So the directory
        // must stay and reserve its name. Its empty subdirectories must go now, since each schedules another deletion.
        for name in Level::fetch(&self.bucket.client, &self.layout.contents(path)?)?.prefixes {
            if let Ok(subdir) = portable(name.as_bytes()).and_then(|name| path.join(name))
                && let key = self.layout.key(&subdir)?
                && self.bucket.object(&key)?.is_none()
            {
                unless_refused(self.bucket.delete(&key, None))?;
            }
        }
        self.bucket.delete(&self.layout.marker(path)?, None)
    }

    /// Every acknowledged request is durable.
    fn sync(&self, _: &[TreePath]) -> io::Result<()> {
        Ok(())
    }
}

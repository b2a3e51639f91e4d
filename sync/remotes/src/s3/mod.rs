//! A prefix in an S3 bucket.
//!
//! Files are plain objects. A directory exists if it has objects, or a marker under the control directory.

mod bucket;
mod metadata;
mod multipart;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    future,
    io::{self, ErrorKind, Read},
};

use anyhow::Context;
use futures::TryStreamExt;
use object_store::{GetResult, ObjectStoreExt, PutMode, PutPayload, UpdateVersion, path::Path};
use polyfs_mirror::{
    Attributes, CONTROL_DIR, Capabilities, Entry, Kind, Remote, Rename, TreePath, Upload, Version,
    Writes,
};

use self::{
    bucket::Bucket,
    multipart::{Multipart, PART_BYTES},
};
use crate::{
    Settings,
    support::{below, error, read_up_to, text, unless_refused},
    target::Address,
};

/// S3 allows 1,024, and a key must still fit after a move to the trash.
const MAX_KEY_BYTES: usize = 920;
/// S3's limit for a server-side copy.
const MAX_COPY_BYTES: u64 = 5_000_000_000;

pub(crate) struct S3 {
    bucket: Bucket,
    prefix: Path,
}

fn directory() -> Entry {
    Entry::new(Kind::Directory, 0, Version::default())
}

fn parse_key(key: &str) -> io::Result<Path> {
    // SeaweedFS would store the object under another name, possibly outside the prefix.
    if key.contains('\\') {
        return Err(error(
            ErrorKind::InvalidFilename,
            "some S3 servers turn a backslash in a name into a slash",
        ));
    }
    let parsed = Path::parse(key)
        .ok()
        .filter(|_| !key.contains(['\u{fffe}', '\u{ffff}']));
    parsed.ok_or_else(|| {
        error(
            ErrorKind::InvalidFilename,
            "S3 listings cannot carry control characters in a name",
        )
    })
}

impl S3 {
    pub(crate) fn new(address: &Address, settings: &Settings) -> anyhow::Result<Self> {
        let prefix = Path::parse(&address.path).context("invalid S3 prefix")?;
        Ok(Self {
            bucket: Bucket::configure(&address.host, settings)?,
            prefix,
        })
    }

    fn key(&self, path: &TreePath) -> io::Result<Path> {
        parse_key(&below(self.prefix.as_ref(), path)?)
    }

    /// A key in the control directory that belongs to `path`.
    fn control_key(&self, purpose: &str, path: &TreePath) -> io::Result<Path> {
        parse_key(&format!(
            "{}/{CONTROL_DIR}/{purpose}/{}",
            self.prefix,
            &blake3::hash(path.as_bytes()).to_hex()[..32]
        ))
    }

    fn marker(&self, dir: &TreePath) -> io::Result<Path> {
        parse_key(&format!(
            "{}/{}",
            self.control_key("dirs", &dir.parent().unwrap_or_default())?,
            text(dir.name())?
        ))
    }

    fn put_marker(&self, dir: &TreePath, attributes: Attributes, mode: PutMode) -> io::Result<()> {
        self.bucket
            .put(
                &self.marker(dir)?,
                PutPayload::new(),
                &metadata::encode(Kind::Directory, attributes),
                mode,
            )
            .map(drop)
    }

    fn object(&self, key: &Path) -> io::Result<Option<GetResult>> {
        Ok(self
            .bucket
            .head(key)?
            .filter(|object| !metadata::is_server_directory(object)))
    }

    fn has_objects(&self, prefix: &Path) -> io::Result<bool> {
        let mut objects = self
            .bucket
            .store
            .list(Some(prefix))
            .try_filter(|object| future::ready(object.location != *prefix));
        Ok(self.bucket.call(objects.try_next())?.is_some())
    }

    /// Fails unless the key has this version, and returns the condition for a put.
    fn expect(&self, key: &Path, version: Option<Version>) -> io::Result<PutMode> {
        let current = self.object(key)?.map(|object| object.meta);
        if current
            .as_ref()
            .map(|object| metadata::brief(object).version)
            != version
        {
            return Err(ErrorKind::AlreadyExists.into());
        }
        Ok(current.map_or(PutMode::Create, |object| {
            PutMode::Update(UpdateVersion {
                e_tag: object.e_tag,
                version: None,
            })
        }))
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

    fn accepts(&self, path: &TreePath, _: Kind) -> io::Result<()> {
        if self.key(path)?.as_ref().len() > MAX_KEY_BYTES {
            return Err(error(
                ErrorKind::InvalidFilename,
                format!("the S3 key would be longer than {MAX_KEY_BYTES} bytes"),
            ));
        }
        Ok(())
    }

    fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        let (store, key, marker_dir) = (
            &self.bucket.store,
            self.key(dir)?,
            self.control_key("dirs", dir)?,
        );
        let both = futures::future::try_join(
            store.list_with_delimiter(Some(&key)),
            store.list_with_delimiter(Some(&marker_dir)),
        );
        let (listing, markers) = self.bucket.call(both)?;
        let name = |key: &Path| key.filename().unwrap_or_default().as_bytes().to_vec();
        let markers = markers
            .objects
            .iter()
            .filter(|marker| marker.location != marker_dir);
        let mut entries: BTreeMap<_, _> = markers
            .map(|marker| (name(&marker.location), directory()))
            .collect();
        for prefix in &listing.common_prefixes {
            // Some servers keep listing a prefix after its last object is gone.
            if !entries.contains_key(&name(prefix))
                && (prefix.filename() == Some(CONTROL_DIR) || self.has_objects(prefix)?)
            {
                entries.insert(name(prefix), directory());
            }
        }
        // A folder that a web console created lists as an object with the directory's own key.
        for object in listing
            .objects
            .iter()
            .filter(|object| object.location != key)
        {
            if entries
                .insert(name(&object.location), metadata::brief(object))
                .is_some()
                && self.has_objects(&object.location)?
            {
                return Err(error(
                    ErrorKind::InvalidData,
                    format!(
                        "{} is both an object and a prefix; rename one",
                        object.location
                    ),
                ));
            }
        }
        Ok(entries.into_iter().collect())
    }

    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        let key = self.key(path)?;
        if path.is_root() {
            return self.has_objects(&key).map(|_| Some(directory()));
        }
        if let Some(object) = self.object(&key)? {
            return Ok(Some(metadata::full(&object)));
        }
        if !path.is_control()
            && let Some(marker) = self.bucket.head(&self.marker(path)?)?
        {
            return Ok(Some(Entry {
                attributes: metadata::full(&marker).attributes,
                ..directory()
            }));
        }
        // The control directory always counts as present, which saves listing it.
        Ok((path.as_bytes() == CONTROL_DIR.as_bytes() || self.has_objects(&key)?).then(directory))
    }

    fn read(&self, path: &TreePath, entry: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        let object = self.bucket.get(&self.key(path)?, offset)?;
        if metadata::brief(&object.meta).version != entry.version {
            return Err(error(
                ErrorKind::StaleNetworkFileHandle,
                "the object changed during the transfer",
            ));
        }
        Ok(Box::new(self.bucket.reader(object)))
    }

    fn write(&self, path: &TreePath, upload: &Upload, content: &mut dyn Read) -> io::Result<Entry> {
        let (key, metadata) = (
            self.key(path)?,
            metadata::encode(upload.kind, upload.attributes),
        );
        let result = if upload.size > PART_BYTES {
            let multipart = Multipart {
                bucket: &self.bucket,
                key: &key,
                progress_key: self.control_key("uploads", path)?,
            };
            multipart.upload(upload.size, metadata, content, &|| {
                self.expect(&key, upload.replaces).map(drop)
            })?
        } else {
            let _permit = self.bucket.reserve(upload.size);
            let data = read_up_to(content, upload.size + 1)?;
            let mode = if upload.replaces.is_some() {
                self.expect(&key, upload.replaces)?
            } else {
                PutMode::Create
            };
            match self.bucket.put(&key, data.into(), &metadata, mode) {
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
            ..Entry::new(
                upload.kind,
                upload.size,
                metadata::version(result.e_tag.as_deref()),
            )
        })
    }

    fn create_dir(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        if path.is_root() || path.is_control() {
            Ok(())
        } else {
            self.put_marker(path, attributes, PutMode::Create)
        }
    }

    fn set_attributes(&self, path: &TreePath, new: Attributes) -> io::Result<()> {
        let entry = self.stat(path)?.ok_or(ErrorKind::NotFound)?;
        let attributes = Attributes {
            mode: new.mode.or(entry.attributes.mode),
            owner: new.owner.or(entry.attributes.owner),
        };
        if entry.is_dir() {
            return self.put_marker(path, attributes, PutMode::Overwrite);
        }
        // The library's server-side copy cannot change metadata.
        self.rewrite(path, &entry, path, attributes)
    }

    fn rename(&self, from: &TreePath, to: &TreePath, mode: Rename) -> io::Result<()> {
        if mode != Rename::NoReplace {
            return Err(ErrorKind::Unsupported.into());
        }
        let (old, new) = (self.key(from)?, self.key(to)?);
        let entry = metadata::full(&self.object(&old)?.ok_or(ErrorKind::NotFound)?);
        self.expect(&new, None)?;
        if entry.size > MAX_COPY_BYTES {
            self.rewrite(from, &entry, to, entry.attributes)?;
        } else {
            self.bucket.call(self.bucket.bulk.copy(&old, &new))?;
        }
        self.expect(&old, Some(entry.version))?;
        self.bucket.delete(&old)
    }

    fn remove_file(&self, path: &TreePath) -> io::Result<()> {
        self.bucket.delete(&self.key(path)?)
    }

    fn remove_dir(&self, path: &TreePath) -> io::Result<()> {
        if !self.list(path)?.is_empty() {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        // SeaweedFS deletes an emptied directory later and by name, even if that is an object's by then. So the directory
        // must stay and reserve its name. Its empty subdirectories must go now, since each schedules another deletion.
        let (bucket, key) = (&self.bucket, self.key(path)?);
        let listing = bucket.call(bucket.store.list_with_delimiter(Some(&key)))?;
        for prefix in &listing.common_prefixes {
            if self.object(prefix)?.is_none() {
                unless_refused(bucket.delete(prefix))?;
            }
        }
        self.bucket.delete(&self.marker(path)?)
    }

    /// Every acknowledged request is durable.
    fn sync(&self, _: &[TreePath]) -> io::Result<()> {
        Ok(())
    }
}

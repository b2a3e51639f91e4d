//! The calls with which a pass changes and removes what the volume already has.

use std::io::{self, ErrorKind};
use std::ops::Range;

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{AllocateMode, Call, RenameMode, Reply, XattrMode};

use crate::Metadata;
use crate::extract::Filesystem as _;
use crate::volume::session::{OpenFile, unexpected};
use crate::volume::writer::Destination;

const MARKER: &[u8] = b"trusted.polyfs.incomplete-copy";
/// Directory entries per request.
const PAGE_ENTRIES: u32 = 256;

impl Destination {
    pub(super) fn lookup(&self, dir: Ino, name: &[u8]) -> io::Result<Attr> {
        let name = name.to_vec();
        self.session.attr(Call::Lookup { dir, name })
    }

    pub(super) fn open(&self, ino: Ino) -> io::Result<OpenFile> {
        self.session.open_file(ino, true)
    }

    pub(super) fn punch(&self, file: &OpenFile, range: Range<u64>) -> io::Result<()> {
        let call = Call::Allocate {
            ino: file.ino,
            handle: file.handle,
            offset: range.start,
            len: range.end - range.start,
            mode: AllocateMode::Punch,
        };
        self.session.call(call).map(drop)
    }

    pub(super) fn rename_entry(&self, dir: Ino, from: &[u8], to: &[u8]) -> io::Result<()> {
        let call = Call::Rename {
            dir,
            name: from.to_vec(),
            to_dir: dir,
            to_name: to.to_vec(),
            mode: RenameMode::NoReplace,
            victim: None,
        };
        self.session.call(call).map(drop)
    }

    fn xattr_names(&self, ino: Ino) -> io::Result<Vec<Vec<u8>>> {
        match self.session.call(Call::ListXattr { ino })? {
            Reply::Names(names) => Ok(names),
            _ => Err(unexpected()),
        }
    }

    /// Also removes the extended attributes that `metadata` lacks, such as an inherited ACL.
    pub(super) fn replace_metadata(
        &self,
        ino: Ino,
        kind: FileKind,
        metadata: &Metadata,
    ) -> io::Result<()> {
        let mut metadata = metadata.clone();
        let mut names = self.xattr_names(ino)?;
        if ino == self.session.root {
            names.retain(|it| it != MARKER);
            metadata.xattrs.remove(MARKER);
        }
        for name in names {
            if !metadata.xattrs.contains_key(&name) {
                self.session.call(Call::RemoveXattr { ino, name })?;
            }
        }
        self.apply(ino, &metadata, kind != FileKind::Symlink)
    }

    pub(super) fn marker(&self) -> io::Result<Option<Vec<u8>>> {
        let (ino, name) = (self.session.root, MARKER.to_vec());
        if !self.xattr_names(ino)?.contains(&name) {
            return Ok(None);
        }
        let value = self.session.start(Call::GetXattr { ino, name }).data()?;
        Ok(Some(value.to_vec()))
    }

    pub(super) fn set_marker(&self, value: Option<&[u8]>) -> io::Result<()> {
        let (ino, name) = (self.session.root, MARKER.to_vec());
        let call = match value.map(Bytes::copy_from_slice) {
            Some(value) => Call::SetXattr {
                ino,
                name,
                value,
                mode: XattrMode::Set,
            },
            None if self.marker()?.is_none() => return Ok(()),
            None => Call::RemoveXattr { ino, name },
        };
        self.session.call(call).map(drop)
    }

    /// Removes a name, if it exists, and everything below it.
    pub(super) fn remove_all(&self, dir: Ino, name: &[u8]) -> io::Result<()> {
        let found = match self.lookup(dir, name) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            found => found?,
        };
        let mut stack = vec![(dir, name.to_vec(), found.ino, found.kind)];
        while let Some((dir, name, ino, kind)) = stack.pop() {
            if kind != FileKind::Directory {
                self.unlink(&dir, &name)?;
                continue;
            }
            let handle = self.session.handle(Call::OpenDir { ino })?;
            let page = self.session.call(Call::ReadDir {
                ino,
                handle,
                cookie: Cookie::DOT_DOT,
                limit: PAGE_ENTRIES,
                plus: false,
            });
            self.session.start(Call::ReleaseDir { handle });
            let Reply::Entries(page) = page? else {
                return Err(unexpected());
            };
            if page.is_empty() {
                let victim = None;
                self.session.call(Call::RemoveDir { dir, name, victim })?;
            } else {
                stack.push((dir, name, ino, kind));
                stack.extend(page.into_iter().map(|it| (ino, it.name, it.ino, it.kind)));
            }
        }
        Ok(())
    }
}

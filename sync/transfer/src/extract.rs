//! Builds a tree in a filesystem from a stream, which need not be trustworthy.
//!
//! Paths are resolved one name at a time, and never through a symbolic link. An existing file is unlinked, never
//! opened. Directories get their metadata last, innermost first, so their times stay and nothing inherits their ACLs.

use std::io::{self, ErrorKind, Read};
use std::sync::Arc;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::limits::SYMLINK_BYTES_MAX;

use crate::error::invalid;
use crate::pool::Pool;
use crate::problems::{RefusedAttributes, is_refusal};
use crate::resume::Marker;
use crate::stream::{PIECE_BYTES, read_piece};
use crate::{Entry, EntryPath, Error, Kind, Layout, Metadata, Problems, Resumable, Sink};

/// A file with no more data than this is buffered, and written by the pool.
const BUFFERED_BYTES_MAX: u64 = 512 << 10;
/// Beyond this length, a path may lead through only one directory without an entry. The paths of such directories are kept,
/// so one long name in a small archive could otherwise take any amount of memory.
const IMPLIED_PATH_BYTES_MAX: usize = 64 << 10;

/// A filesystem that an [`Extractor`] writes. No method follows a symbolic link, and those that create a name fail with
/// `AlreadyExists` if it is taken.
pub(crate) trait Filesystem: Send + Sync + 'static {
    type Dir: Clone + Send + 'static;
    type File: Send + 'static;
    /// How many entries are stored at a time.
    const THREADS: usize;
    /// Whether a resumable copy from a damaged source keeps its marker, so that it can be repeated.
    const AWAITS_REPAIR: bool = false;

    fn root(&self) -> Self::Dir;
    /// Fails with `NotFound` or `NotADirectory`.
    fn open_dir(&self, dir: &Self::Dir, name: &[u8]) -> io::Result<Self::Dir>;
    /// Creates a directory with the attributes that it keeps if the stream has no entry for it.
    fn make_dir(&self, dir: &Self::Dir, name: &[u8]) -> io::Result<Self::Dir>;
    fn finish_dir(&self, dir: &Self::Dir, metadata: &Metadata) -> io::Result<()>;
    fn create(&self, dir: &Self::Dir, name: &[u8]) -> io::Result<Self::File>;
    /// Up to `length` bytes from the start of a regular file.
    fn read(&self, dir: &Self::Dir, name: &[u8], length: u32) -> io::Result<Vec<u8>>;
    fn write(&self, file: &Self::File, offset: u64, data: Vec<u8>) -> io::Result<()>;
    fn set_size(&self, file: &Self::File, size: u64) -> io::Result<()>;
    fn finish_file(&self, file: Self::File, metadata: &Metadata) -> io::Result<()>;
    /// Makes a file's data durable, and closes it.
    fn sync_file(&self, file: Self::File) -> io::Result<()>;
    /// Creates a symbolic link, device, FIFO or socket.
    fn make_node(&self, dir: &Self::Dir, name: &[u8], entry: &Entry) -> io::Result<()>;
    fn link(&self, from: (&Self::Dir, &[u8]), dir: &Self::Dir, name: &[u8]) -> io::Result<()>;
    /// Gives a file another name in its directory.
    fn rename(&self, dir: &Self::Dir, from: &[u8], to: &[u8]) -> io::Result<()> {
        self.link((dir, from), dir, to)?;
        self.unlink(dir, from)
    }
    /// Fails for a directory.
    fn unlink(&self, dir: &Self::Dir, name: &[u8]) -> io::Result<()>;
    /// Makes everything durable.
    fn sync(&self) -> io::Result<()>;
}

pub(crate) struct Extractor<F: Filesystem> {
    filesystem: Arc<F>,
    pool: Pool,
    /// The directories of the last path, outermost first. No directory is ever removed, so they stay valid.
    open: Vec<(Vec<u8>, F::Dir)>,
    directories: SortedMap<EntryPath, Metadata>,
    /// The directories that a path has led through, but for which the stream has had no entry.
    unlisted: SortedSet<EntryPath>,
    marker: Option<Marker>,
}

impl<F: Filesystem> Extractor<F> {
    pub(crate) fn new(filesystem: F) -> io::Result<Self> {
        Ok(Self {
            filesystem: Arc::new(filesystem),
            pool: Pool::new(F::THREADS)?,
            open: Vec::new(),
            directories: SortedMap::new(),
            unlisted: SortedSet::new(),
            marker: None,
        })
    }

    /// An extractor that keeps its progress in `marker`.
    pub(crate) fn resumable(filesystem: F, mut marker: Marker) -> io::Result<Self> {
        marker.claim(&filesystem)?;
        let marker = Some(marker);
        Ok(Self {
            marker,
            ..Self::new(filesystem)?
        })
    }

    /// The marker must outlive all changes below the root, and its removal must not change the root's times.
    fn remove_marker(&mut self) -> Result<(), Error> {
        self.pool.wait_for_all()?;
        let marker = self.marker.take();
        let removed = marker.map_or(Ok(()), |it| it.remove(&*self.filesystem));
        removed.map_err(|cause| Error::Write(EntryPath::default(), cause))
    }

    /// Opens the directory that consists of the first `depth` names of `path`, creating those that are missing.
    fn enter(&mut self, path: &EntryPath, depth: usize) -> Result<F::Dir, Error> {
        let names = path.names();
        let (mut dir, mut end, mut implied) = (self.filesystem.root(), 0, 0);
        for (level, name) in names[..depth].iter().enumerate() {
            end += name.len() + usize::from(level > 0);
            if self.open.get(level).is_none_or(|(open, _)| open != name) {
                self.open.truncate(level);
                self.pool.wait_for(&path.as_bytes()[..end])?;
                let is_entry = level + 1 == names.len();
                let entered = path.prefix(end);
                let is_unlisted = !is_entry && !self.directories.contains_key(&entered);
                let is_new = is_unlisted && !self.unlisted.contains(&entered);
                implied += usize::from(is_new && end > IMPLIED_PATH_BYTES_MAX);
                if implied > 1 {
                    let text =
                        "the path is longer than 64 KiB, and its directories have no entries";
                    return Err(Error::writing(path)(invalid(text)));
                }
                let opened = open_or_make(&*self.filesystem, &dir, name, is_entry);
                self.open
                    .push((name.to_vec(), opened.map_err(Error::writing(path))?));
                if is_unlisted {
                    self.unlisted.insert(entered);
                }
            }
            dir = self.open[level].1.clone();
        }
        Ok(dir)
    }

    fn add_file(
        &mut self,
        (dir, name): (F::Dir, Vec<u8>),
        Entry { path, metadata, .. }: &Entry,
        layout: &Layout,
        data: &mut dyn Read,
    ) -> Result<(), Error> {
        let (filesystem, metadata) = (Arc::clone(&self.filesystem), metadata.clone());
        let create =
            |fs: &F, dir: &F::Dir, name: &[u8]| replace(fs, dir, name, || fs.create(dir, name));
        let (mut created, mut buffered) = (None, Vec::new());
        if layout.data_bytes() > BUFFERED_BYTES_MAX {
            created = Some(create(&filesystem, &dir, &name).map_err(Error::writing(path))?);
        }
        for (offset, length) in layout.pieces(PIECE_BYTES) {
            let piece = read_piece(path, data, length)?;
            match &created {
                Some(file) => filesystem
                    .write(file, offset, piece)
                    .map_err(|cause| remove_incomplete(&*filesystem, &dir, &name, cause))
                    .map_err(Error::writing(path))?,
                None => buffered.push((offset, piece)),
            }
        }
        let size = layout.size();
        let ends_in_hole = layout.extents().last().map_or(0, |it| it.end) < size;
        let job = move || {
            let file = created.map_or_else(|| create(&filesystem, &dir, &name), Ok)?;
            let failed = |cause| remove_incomplete(&*filesystem, &dir, &name, cause);
            for (offset, piece) in buffered {
                filesystem.write(&file, offset, piece).map_err(failed)?;
            }
            if ends_in_hole {
                filesystem.set_size(&file, size).map_err(failed)?;
            }
            filesystem.finish_file(file, &metadata).map_err(failed)
        };
        self.pool.start(path, Box::new(job))
    }

    /// Renames a file to `rest`, or removes it.
    fn vacate(&mut self, path: &EntryPath, rest: Option<&EntryPath>) -> Result<(), Error> {
        let names = path.names();
        let Some((name, parents)) = names.split_last() else {
            return Ok(());
        };
        let dir = self.enter(path, parents.len())?;
        self.pool.wait_for(path.as_bytes())?;
        let (fs, problems) = (&*self.filesystem, self.pool.problems.as_ref());
        let vacated = match rest.and_then(|it| it.names().pop()) {
            // The name was refused, and may resolve to another file.
            _ if problems.is_some_and(|it| it.is_absent(path)) => Ok(()),
            Some(to) => replace(fs, &dir, to, || fs.rename(&dir, name, to))
                .map_err(|cause| remove_incomplete(fs, &dir, name, cause)),
            None => fs.unlink(&dir, name),
        };
        match vacated {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result.map_err(Error::writing(path)),
        }
    }

    fn link(&self, target: &EntryPath, dir: &F::Dir, name: &[u8]) -> io::Result<()> {
        let (filesystem, names) = (&*self.filesystem, target.names());
        let (last, parents) = names.split_last().ok_or(ErrorKind::IsADirectory)?;
        let from = parents.iter().try_fold(filesystem.root(), |dir, name| {
            filesystem.open_dir(&dir, name)
        })?;
        replace(filesystem, dir, name, || {
            filesystem.link((&from, last), dir, name)
        })
    }

    fn store(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
        let (path, names) = (&entry.path, entry.path.names());
        let failed = Error::writing(path);
        check(entry).map_err(&failed)?;
        if entry.kind == Kind::Directory {
            self.enter(path, names.len())?;
            self.directories
                .insert(path.clone(), entry.metadata.clone());
            return Ok(());
        }
        let Some(name) = names.last().map(|name| name.to_vec()) else {
            return Err(failed(invalid("the root must be a directory")));
        };
        let dir = self.enter(path, names.len() - 1)?;
        self.pool.wait_for(path.as_bytes())?;
        match &entry.kind {
            Kind::File(layout) => self.add_file((dir, name), entry, layout, data),
            Kind::HardLink(target) => {
                self.pool.wait_for(target.as_bytes())?;
                if self
                    .pool
                    .problems
                    .as_ref()
                    .is_some_and(|it| it.skips_link(path, target))
                {
                    return Ok(());
                }
                let linked = match target == path {
                    // GNU tar links a file to itself if it is named twice. The name must exist.
                    true => match self.filesystem.link((&dir, &name), &dir, &name) {
                        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
                        result => result,
                    },
                    false => self.link(target, &dir, &name),
                };
                linked.map_err(|cause| match cause.kind() {
                    ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::IsADirectory => {
                        let text = format!("its link target {target} is not an earlier file");
                        failed(invalid(text))
                    }
                    _ => failed(cause),
                })
            }
            _ => {
                let (fs, entry) = (Arc::clone(&self.filesystem), entry.clone());
                let job = move || replace(&*fs, &dir, &name, || fs.make_node(&dir, &name, &entry));
                self.pool.start(path, Box::new(job))
            }
        }
    }
}

impl<F: Filesystem> Sink for Extractor<F> {
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
        self.store(entry, data)
            .or_else(|error| self.pool.absorb(error))
    }

    fn tolerate(&mut self, problems: &Problems) {
        self.pool.problems = Some(problems.clone());
    }

    /// Even a file that was not added may exist, from an interrupted attempt.
    fn withdraw(&mut self, file: &Entry, rest: Option<EntryPath>) -> Result<(), Error> {
        self.vacate(&file.path, rest.as_ref())
            .or_else(|error| self.pool.absorb(error))
    }

    fn finish(&mut self) -> Result<(), Error> {
        self.pool.wait_for_all()?;
        let has_damage = self
            .pool
            .problems
            .as_ref()
            .is_some_and(Problems::has_damage);
        if F::AWAITS_REPAIR && has_damage && self.marker.take().is_some() {
            // Only a root that has stayed private is safe to continue in.
            self.directories.remove(&EntryPath::default());
        }
        // The lost entry of a directory may have kept other users out.
        while has_damage && let Some(path) = self.unlisted.pop_first() {
            self.directories.entry(path).or_insert_with(|| Metadata {
                mode: 0o700,
                uid: u32::MAX,
                gid: u32::MAX,
                ..Metadata::default()
            });
        }
        // A path sorts after its parent, which therefore still allows access when the path is opened.
        while let Some((path, metadata)) = self.directories.pop_last() {
            if path.is_root() {
                // A local root keeps other users out until here.
                self.remove_marker()?;
            }
            let dir = self.enter(&path, path.names().len())?;
            let filesystem = Arc::clone(&self.filesystem);
            let job = move || filesystem.finish_dir(&dir, &metadata);
            self.pool.start(&path, Box::new(job))?;
        }
        self.remove_marker()?;
        let synced = self.filesystem.sync();
        synced.map_err(|cause| Error::Write(EntryPath::default(), cause))
    }
}

impl<F: Filesystem> Resumable for Extractor<F> {
    fn position(&self) -> u64 {
        self.marker.as_ref().map_or(0, Marker::position)
    }

    fn checkpoint(&mut self, position: u64) -> Result<(), Error> {
        self.pool.wait_for_all()?;
        // A resumed copy must meet each problem again, or it would report success.
        if self.pool.problems.as_ref().is_some_and(|it| it.count() > 0) {
            return Ok(());
        }
        let marker = self.marker.as_mut();
        let saved = marker.map_or(Ok(()), |it| it.save(&*self.filesystem, position));
        saved.map_err(|cause| Error::Write(EntryPath::default(), cause))
    }
}

/// Rejects the values that the kernel would never pass to a filesystem.
fn check(Entry { kind, metadata, .. }: &Entry) -> io::Result<()> {
    let is_invalid = |text: &[u8]| text.is_empty() || text.contains(&0);
    match kind {
        Kind::Symlink(target) if is_invalid(target) || target.len() > SYMLINK_BYTES_MAX => Err(
            invalid("the link target is empty, contains NUL or exceeds 4095 bytes"),
        ),
        _ if metadata.xattrs.keys().any(|name| is_invalid(name)) => {
            Err(invalid("an extended attribute has an invalid name"))
        }
        _ => Ok(()),
    }
}

/// A directory's own entry replaces a file of that name. A path that merely leads through the file is an error.
fn open_or_make<F: Filesystem>(
    filesystem: &F,
    dir: &F::Dir,
    name: &[u8],
    is_entry: bool,
) -> io::Result<F::Dir> {
    match filesystem.open_dir(dir, name) {
        Err(error) if error.kind() == ErrorKind::NotFound => filesystem.make_dir(dir, name),
        Err(error) if error.kind() == ErrorKind::NotADirectory && is_entry => {
            filesystem.unlink(dir, name)?;
            filesystem.make_dir(dir, name)
        }
        Err(error) if error.kind() == ErrorKind::NotADirectory => Err(invalid(format!(
            "{} is not a directory, and symbolic links are not followed",
            String::from_utf8_lossy(name)
        ))),
        result => result,
    }
}

/// Removes a file whose data the filesystem refused, and returns the error to report.
fn remove_incomplete<F: Filesystem>(
    filesystem: &F,
    dir: &F::Dir,
    name: &[u8],
    cause: io::Error,
) -> io::Error {
    if RefusedAttributes::of(&cause).is_none() && is_refusal(&cause) {
        return filesystem
            .unlink(dir, name)
            .map_or_else(io::Error::other, |()| cause);
    }
    cause
}

/// Runs `create`, and again after unlinking an earlier entry of that name.
fn replace<F: Filesystem, T>(
    filesystem: &F,
    dir: &F::Dir,
    name: &[u8],
    create: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    match create() {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            filesystem.unlink(dir, name).and_then(|()| create())
        }
        result => result,
    }
}

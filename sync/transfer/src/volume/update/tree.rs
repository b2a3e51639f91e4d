//! Walks both snapshots together, and changes the destination's names.
//!
//! A name is *kept* if it has the same inode, in the same kept directory, in both, or if the pass has renamed it there. Its
//! copy is patched.
//! Every other name is copied afresh. Further names of an inode are linked after the walk, and directories get their
//! attributes last.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::attr::{Attr, FileKind, NewInode};
use polyfs_schema::clone::{EntryImage, InodeImage};
use polyfs_schema::place::Ino;

use super::difference::{self, Patch, Source};
use super::listing::{Entries, metadata};
use super::queue::Queue;
use super::renames::Steps;
use super::{Pass, add, content};
use crate::extract::Filesystem as _;
use crate::snapshot::{Pending, Snapshot};
use crate::{EntryPath, Error, Metadata};

/// The entries that share a round of queries.
const BATCH_ENTRIES: usize = 256;

/// A name in the destination.
#[derive(Clone)]
struct Name {
    dir: Ino,
    name: Vec<u8>,
    path: Arc<EntryPath>,
}

enum Job {
    /// The source's inode, and whether the name is kept. The root has no name.
    Directory(Option<Name>, Ino, bool),
    Create(Name, Source),
    /// Without patches, only the attributes have changed.
    Change(Name, Source, Option<Vec<Patch>>),
    Link(Ino, Links),
    Attributes(Arc<EntryPath>, Ino, Metadata),
}

/// The names of an inode that has several.
#[derive(Default)]
struct Links {
    kept: Option<Name>,
    new: Vec<Name>,
}

/// Entries of one directory that are not directories. A kept one comes with its entry in the base.
struct Batch<'a> {
    dir: Ino,
    path: &'a EntryPath,
    files: Vec<(Name, EntryImage, Option<EntryImage>)>,
}

struct Walk<'a> {
    pass: Pass<'a>,
    links: Mutex<SortedMap<Ino, Links>>,
    /// A [`Job::Attributes`] for each directory that has changed.
    directories: Mutex<Vec<Job>>,
}

pub(super) fn update(pass: Pass<'_>) -> Result<(), Error> {
    let walk = Walk {
        pass,
        links: Mutex::default(),
        directories: Mutex::default(),
    };
    let run = |jobs| Queue::run(jobs, &|queue, job| walk.run(queue, job));
    add(&pass.progress.entries, 1);
    let root = pass.target.id.volume.root();
    run(vec![Job::Directory(None, root, pass.base.is_some())])?;
    let links = std::mem::take(&mut *walk.links.lock()).into_iter();
    let links = links.filter(|(_, it)| !it.new.is_empty());
    run(links.map(|(ino, it)| Job::Link(ino, it)).collect())?;
    let directories = std::mem::take(&mut *walk.directories.lock());
    run(directories)
}

fn image_of(snapshot: Snapshot<'_>, entry: EntryImage) -> Pending<Box<InodeImage>> {
    match entry.image {
        Some(image) => Box::new(|| Ok(image)),
        None => snapshot.inode(entry.child, 0),
    }
}

impl Walk<'_> {
    fn run(&self, queue: &Queue<Job>, job: Job) -> Result<(), Error> {
        match job {
            Job::Directory(name, ino, is_kept) => self.directory(queue, name, ino, is_kept),
            Job::Create(name, source) => self.create(&name, &source),
            Job::Change(name, source, patches) => self.change(&name, &source, patches),
            Job::Link(ino, links) => self.link(ino, links),
            Job::Attributes(path, ino, metadata) => (self.pass.destination)
                .replace_metadata(ino, FileKind::Directory, &metadata)
                .map_err(Error::writing(&path)),
        }
    }

    fn submit(&self, queue: &Queue<Job>, job: Job) -> Result<(), Error> {
        // A directory would recurse, and a tree may be deeper than the stack.
        if queue.is_full() && !matches!(job, Job::Directory(..)) {
            return self.run(queue, job);
        }
        queue.push(job);
        Ok(())
    }

    /// Calls `make`, and again after removing what has the name. In the first pass, an existing name is an interrupted copy of the same inode,
    /// and is returned instead.
    fn claim<T>(&self, at: &Name, make: impl Fn() -> io::Result<T>) -> io::Result<Result<T, Attr>> {
        let destination = self.pass.destination;
        match make() {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            Err(_) if self.pass.base.is_none() => destination.lookup(at.dir, &at.name).map(Err),
            Err(_) => (destination.remove_all(at.dir, &at.name)).and_then(|()| make().map(Ok)),
            Ok(made) => Ok(Ok(made)),
        }
    }

    fn directory(
        &self,
        queue: &Queue<Job>,
        at: Option<Name>,
        ino: Ino,
        is_kept: bool,
    ) -> Result<(), Error> {
        let Pass { destination, .. } = self.pass;
        let path = at
            .as_ref()
            .map(|it| Arc::clone(&it.path))
            .unwrap_or_default();
        let (unreadable, unwritable) = (Error::reading(&path), Error::writing(&path));
        let mut after = Entries::new(self.pass.target, ino);
        let mut before = (self.pass.base.filter(|_| is_kept)).map(|it| Entries::new(it, ino));
        let dir = match &at {
            None => Ok(destination.root()),
            Some(at) if is_kept => destination.open_dir(&at.dir, &at.name),
            Some(at) => self
                .claim(at, || destination.make_dir(&at.dir, &at.name))
                .map(|made| made.unwrap_or_else(|found| found.ino)),
        };
        let dir = dir.map_err(&unwritable)?;
        let mut steps = Steps::default();
        let mut batch = Batch {
            dir,
            path: &path,
            files: Vec::new(),
        };
        // Entries that wait for the end of the listing give up their inodes, to save memory.
        let bare = |entry| EntryImage {
            image: None,
            ..entry
        };
        while !queue.has_failed() {
            let (new, mut kept) = (after.next_up_to(None).map_err(&unreadable)?, None);
            let limit = new.as_ref().map(|it| it.cookie);
            while let Some(before) = &mut before
                && let Some(old) = before.next_up_to(limit).map_err(&unreadable)?
            {
                match new
                    .as_ref()
                    .is_some_and(|it| (it.child, &it.name) == (old.child, &old.name))
                {
                    true => kept = Some(old),
                    false => steps.removed.push(bare(old)),
                }
            }
            match new {
                Some(new) if is_kept && kept.is_none() => steps.added.push(bare(new)),
                Some(new) => self.visit(queue, &mut batch, new, kept)?,
                None => break,
            }
        }
        if queue.has_failed() {
            return Ok(());
        }
        let metadata = after.metadata().map_err(&unreadable)?;
        let old = before
            .map(|it| it.metadata())
            .transpose()
            .map_err(&unreadable)?;
        if old.as_ref() != Some(&metadata) || !steps.added.is_empty() || !steps.removed.is_empty() {
            let job = Job::Attributes(Arc::clone(&path), dir, metadata);
            self.directories.lock().push(job);
        }
        // After an interruption, an old name may have another file.
        if !self.pass.is_repeated {
            steps.pair();
        }
        for old in steps.removed {
            destination
                .remove_all(dir, &old.name)
                .map_err(&unwritable)?;
        }
        for (old, new) in steps.renamed {
            (destination.rename_entry(dir, &old.name, &new.name)).map_err(&unwritable)?;
            self.visit(queue, &mut batch, new, Some(old))?;
        }
        for new in steps.added {
            self.visit(queue, &mut batch, new, None)?;
        }
        self.files(queue, batch.files)
    }

    fn visit(
        &self,
        queue: &Queue<Job>,
        batch: &mut Batch<'_>,
        new: EntryImage,
        kept: Option<EntryImage>,
    ) -> Result<(), Error> {
        let path = batch.path.clone().join(&new.name).map_err(io::Error::other);
        let name = Name {
            dir: batch.dir,
            name: new.name.clone(),
            path: Arc::new(path.map_err(Error::reading(batch.path))?),
        };
        add(&self.pass.progress.entries, 1);
        match new.kind {
            FileKind::Directory => {
                queue.push(Job::Directory(Some(name), new.child, kept.is_some()))
            }
            _ => batch.files.push((name, new, kept)),
        }
        match batch.files.len() {
            BATCH_ENTRIES => self.files(queue, std::mem::take(&mut batch.files)),
            _ => Ok(()),
        }
    }

    fn files(
        &self,
        queue: &Queue<Job>,
        batch: Vec<(Name, EntryImage, Option<EntryImage>)>,
    ) -> Result<(), Error> {
        let Pass { base, target, .. } = self.pass;
        let requests = batch.into_iter().map(|(name, new, old)| {
            let old = base.zip(old).map(|(base, old)| image_of(base, old));
            (name, new.child, image_of(target, new), old)
        });
        let mut kept = Vec::new();
        for (name, ino, new, old) in Vec::from_iter(requests) {
            let (path, unreadable) = (Arc::clone(&name.path), Error::reading(&name.path));
            let image = new().map_err(&unreadable)?;
            let old = old.map(|it| it()).transpose().map_err(unreadable)?;
            if image.inode.nlink > 1 {
                let mut all = self.links.lock();
                let links = all.entry(ino).or_default();
                if old.is_none() {
                    links.new.push(name);
                    continue;
                } else if links.kept.replace(name.clone()).is_some() {
                    continue;
                }
            }
            let source = Source { path, ino, image };
            match old {
                Some(old) => kept.push((name, source, old)),
                None => self.submit(queue, Job::Create(name, source))?,
            }
        }
        let Some(base) = base else { return Ok(()) };
        let is_regular = |it: &Source| it.image.inode.kind == FileKind::Regular;
        let regular = kept.iter().filter(|it| is_regular(&it.1));
        let regular = Vec::from_iter(regular.map(|(_, source, old)| (source, &**old)));
        let mut found = difference::find(self.pass, base, &regular)?.into_iter();
        for (name, source, old) in kept {
            let patches = is_regular(&source).then(|| found.next()).flatten();
            let patches =
                patches.filter(|it| !it.is_empty() || old.inode.size != source.image.inode.size);
            if patches.is_some() || metadata(&old) != metadata(&source.image) {
                self.submit(queue, Job::Change(name, source, patches))?;
            }
        }
        Ok(())
    }

    /// A regular file gets its mtime only once its data is durable, so an equal one shows that it is complete.
    fn create(&self, at: &Name, source: &Source) -> Result<(), Error> {
        let (pass, failed) = (self.pass, Error::writing(&at.path));
        let (destination, inode) = (pass.destination, &source.image.inode);
        let ino = if inode.kind == FileKind::Regular {
            let made = self.claim(at, || destination.create(&at.dir, &at.name));
            let (file, length) = match made.map_err(&failed)? {
                Ok(file) => (file, 0),
                Err(found) if (found.size, found.mtime) == (inode.size, inode.mtime) => {
                    content::skip(pass, source)?;
                    return match source.image.xattrs.is_empty() {
                        true => Ok(()),
                        false => self.set_metadata(found.ino, source),
                    };
                }
                Err(found) => (destination.open(found.ino).map_err(&failed)?, found.size),
            };
            content::fill(pass, source, &file, length)?;
            file.ino
        } else {
            let mode = if inode.kind == FileKind::Symlink {
                0o777
            } else {
                0
            };
            let new = NewInode {
                rdev: inode.rdev,
                target: source.image.inline.clone(),
                ..destination.new_inode(inode.kind, mode)
            };
            let made = self.claim(at, || destination.make(at.dir, &at.name, new.clone()));
            made.map_err(&failed)?.unwrap_or_else(|found| found.ino)
        };
        self.set_metadata(ino, source)
    }

    fn change(&self, at: &Name, source: &Source, patches: Option<Vec<Patch>>) -> Result<(), Error> {
        let (destination, failed) = (self.pass.destination, Error::writing(&at.path));
        let ino = destination.lookup(at.dir, &at.name).map_err(&failed)?.ino;
        if let Some(patches) = patches {
            let file = destination.open(ino).map_err(&failed)?;
            content::patch(self.pass, source, &file, patches)?;
        }
        self.set_metadata(ino, source)
    }

    fn set_metadata(&self, ino: Ino, source: &Source) -> Result<(), Error> {
        let (kind, metadata) = (source.image.inode.kind, metadata(&source.image));
        let (pass, destination) = (self.pass, self.pass.destination);
        // Until the first pass has reached the directories, no ACL can be inherited.
        let applied = match pass.base.is_none() && !pass.is_repeated {
            true => destination.apply(ino, &metadata, kind != FileKind::Symlink),
            false => destination.replace_metadata(ino, kind, &metadata),
        };
        applied.map_err(Error::writing(&source.path))
    }

    /// Without a kept name, every attempt copies the inode to the same one.
    fn link(&self, ino: Ino, Links { kept, mut new }: Links) -> Result<(), Error> {
        let destination = self.pass.destination;
        new.compact_sort_by(|a, b| a.path.cmp(&b.path));
        let first = match kept {
            Some(kept) => kept,
            None => {
                let first = new.pop().expect("the job has a new name");
                let image = self.pass.target.inode(ino, 0)();
                let (path, image) = (
                    Arc::clone(&first.path),
                    image.map_err(Error::reading(&first.path))?,
                );
                self.create(&first, &Source { path, ino, image })?;
                first
            }
        };
        for at in new {
            let link = || destination.link((&first.dir, &first.name), &at.dir, &at.name);
            drop(self.claim(&at, link).map_err(Error::writing(&at.path))?);
        }
        Ok(())
    }
}

//! The requests that copy a snapshot's tree into a clone.
//!
//! An import returns the inode that an entry already has, so any part of the walk can be repeated, also while a former
//! master is still at work. A new master resumes from a [`CopyProgress`]: the first unfinished entry of each directory.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::attr::FileKind;
use polyfs_schema::clone::{
    CloneQuery, CloneReply, CopiedDirectory, CopyProgress, EntryImage, Import, InodeImage, Layout,
    Listing, NewDirectory,
};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::{Bucket, Cookie, Ino, Place, Places};
use polyfs_schema::request::{MetaOp, MetaQuery, MetaReply, RequestBody};
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::volume::{VolumeAction, VolumeOp};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// Requests in flight.
const WINDOW: usize = 16;
/// A directory's copy gets a bucket that differs only in these bits, so that directories which share a region still do.
const NEARBY: u32 = (1 << 14) - 1;
/// The most directories in each list of a [`CopyProgress`].
const DIRECTORIES_MAX: usize = 4096;

/// A name in the clone: its directory and its entry.
type Link = (Ino, EntryImage);

/// An inode of the snapshot and its copy.
#[derive(Clone, Copy, Debug)]
struct Pair {
    source: Ino,
    target: Ino,
}

/// An entry to import.
#[derive(Clone, Debug)]
struct Addition {
    entry: EntryImage,
    source: Ino,
    other_links: Vec<Link>,
}

/// What a walk does with a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Copy,
    /// Collects the names of hard links, which a former master had in memory.
    Links,
    /// The same in its whole subtree.
    LinksBelow,
}

/// The part of a directory whose walk would repeat a task.
#[derive(Clone, Copy, Debug)]
struct Scope {
    dir: CopiedDirectory,
    from: Cookie,
    mode: Mode,
}

type Job = (Scope, Task);

/// The job that starts the walk of a directory.
const fn walk(dir: CopiedDirectory, from: Cookie, mode: Mode) -> Job {
    (Scope { dir, from, mode }, Task::List(None))
}

/// One request, with what its successors need.
#[derive(Clone, Debug)]
enum Task {
    /// Reserves a directory's number.
    Reserve(Link, Bucket),
    /// Reads a page of the scope. Until the directory is created it reads the first page, which has the inode.
    List(Option<NewDirectory>),
    /// Creates a directory's fragments from a place on. The tasks wait for the last.
    Create(NewDirectory, Place, Vec<Job>),
    Add(Ino, Vec<Addition>),
    /// Reads a file that was listed without its inode.
    Probe(EntryImage),
    /// Reads a file with hard links, whose names are all known.
    Read(Ino, Vec<Link>),
    ReadLayout(Pair, u64),
    AddLayout(Pair, Layout),
}

/// A request for the metadata region that holds a place. It is sent in the cluster's own session.
#[derive(Clone, Debug)]
pub struct CopyRequest {
    /// For [`TreeCopy::on_reply`].
    pub id: u64,
    /// Selects the region.
    pub place: Place,
    /// The query or operation.
    pub body: RequestBody,
}

/// See the module. Once it is done, [`Sweep::close_imports`](super::Sweep::close_imports) must run before the clone is mounted.
#[derive(Clone, Debug)]
pub struct TreeCopy {
    snapshot: VolumeEra,
    clone: VolumeId,
    /// A stack, so that few pages are in memory.
    ready: Vec<Job>,
    in_flight: SortedMap<u64, Job>,
    last_id: u64,
    /// The names of files with hard links. They wait until all names are known.
    links: SortedMap<Ino, Vec<Link>>,
    /// The directories of those names; `None` if there are too many.
    linked: Option<SortedSet<CopiedDirectory>>,
    /// The directories in which this copy has resumed. The walks of their parents skip them.
    resumed: SortedSet<CopiedDirectory>,
    root: CopiedDirectory,
    is_walked: bool,
    /// `None` if another copy finished first.
    borrowed: Option<BTreeSet<VolumeEra>>,
    random: SplitMix64,
}

impl TreeCopy {
    /// Starts at the snapshot's root.
    #[must_use]
    pub fn new(snapshot: VolumeEra, root: Ino, clone: VolumeId) -> Self {
        let root = CopiedDirectory {
            source: root,
            target: clone.root(),
            parent: clone.root(),
        };
        Self {
            snapshot,
            clone,
            ready: vec![walk(root, Cookie::START, Mode::Copy)],
            in_flight: SortedMap::new(),
            last_id: 0,
            links: SortedMap::new(),
            linked: Some(SortedSet::new()),
            resumed: SortedSet::new(),
            root,
            is_walked: false,
            borrowed: Some(BTreeSet::new()),
            random: SplitMix64::seed_from_u64(clone.0.into()),
        }
    }

    /// Makes a new copy continue where an earlier one of the same clone was.
    pub fn resume(&mut self, progress: &CopyProgress) {
        self.ready = match &progress.linked {
            Some(dirs) => Vec::from_iter(
                dirs.iter()
                    .map(|dir| walk(*dir, Cookie::START, Mode::Links)),
            ),
            None => vec![walk(self.root, Cookie::START, Mode::LinksBelow)],
        };
        for &(dir, from) in &progress.pending {
            self.ready.push(walk(dir, from, Mode::Copy));
            self.resumed.insert(dir);
        }
        self.linked = progress
            .linked
            .as_ref()
            .map(|it| it.iter().copied().collect());
        self.borrowed = Some(progress.borrowed.clone());
    }

    /// Where another copy could resume. `None` while that is too large to store, or if another copy has finished.
    #[must_use]
    pub fn progress(&self) -> Option<CopyProgress> {
        let mut pending = SortedMap::<CopiedDirectory, Cookie>::new();
        let sent = self.in_flight.values();
        for (scope, _) in self.ready.iter().chain(sent) {
            if scope.mode == Mode::Copy {
                let from = pending.entry(scope.dir).or_insert(scope.from);
                *from = scope.from.min(*from);
            }
        }
        let progress = CopyProgress {
            pending: pending.into_iter().collect(),
            linked: self.linked.as_ref().map(|it| it.iter().copied().collect()),
            borrowed: self.borrowed.clone()?,
        };
        (progress.pending.len() <= DIRECTORIES_MAX).then_some(progress)
    }

    /// The next request to send. If there is none and none is in flight, the copy is done.
    pub fn poll_request(&mut self) -> Option<CopyRequest> {
        if self.in_flight.len() >= WINDOW || self.borrowed.is_none() {
            return None;
        }
        self.is_walked |= self.ready.is_empty() && self.in_flight.is_empty();
        let job = match self.ready.pop() {
            None if self.is_walked => {
                let (ino, links) = self.links.pop_first()?;
                let (scope, _) = walk(self.root, Cookie::START, Mode::LinksBelow);
                (scope, Task::Read(ino, links))
            }
            next => next?,
        };
        let (place, body) = self.request(&job);
        self.last_id += 1;
        self.in_flight.insert(self.last_id, job);
        Some(CopyRequest {
            id: self.last_id,
            place,
            body,
        })
    }

    /// Handles the result from a region that held `held`, or `None` after a timeout or refusal. A request that has failed
    /// is polled again, so the driver should pause first.
    pub fn on_reply(&mut self, id: u64, response: Option<(Result<MetaReply, FsError>, Places)>) {
        let Some((scope, task)) = self.in_flight.remove(&id) else {
            return;
        };
        match (task, response) {
            (task, Some((Ok(reply), held))) => self.advance(scope, task, reply, held),
            (_, Some((Err(FsError::ReadOnly), _))) => self.borrowed = None,
            (Task::Reserve(link, tried), Some(_)) => self.reserve(scope, link, tried),
            (task, _) => self.ready.push((scope, task)),
        }
    }

    /// The snapshots that the finished clone borrows from, if this copy saw all of it.
    #[must_use]
    pub fn into_borrowed(self) -> Option<BTreeSet<VolumeEra>> {
        self.borrowed
    }

    fn request(&self, (scope, task): &Job) -> (Place, RequestBody) {
        let snapshot = self.snapshot;
        let export = |query: CloneQuery| {
            (
                query.place(),
                RequestBody::AtSnapshot(
                    snapshot,
                    Box::new(RequestBody::MetaQuery(MetaQuery::Clone(query))),
                ),
            )
        };
        let import = |place: Place, import: Import| {
            let action = VolumeAction::Import(self.clone, Box::new(import));
            (
                place,
                RequestBody::MetaOp(MetaOp::Volume(VolumeOp { place, action })),
            )
        };
        match task {
            Task::Reserve(_, bucket) => (
                Place::new(*bucket, 0),
                RequestBody::MetaOp(MetaOp::Reserve {
                    buckets: vec![*bucket],
                }),
            ),
            Task::List(created) => export(CloneQuery::Directory {
                snapshot,
                dir: scope.dir.source,
                from: created.as_ref().map_or(Cookie::START, |_| scope.from),
            }),
            Task::Read(ino, _) | Task::Probe(EntryImage { child: ino, .. }) => {
                export(CloneQuery::Inode {
                    snapshot,
                    ino: *ino,
                    from: 0,
                })
            }
            Task::ReadLayout(file, from) => export(CloneQuery::Inode {
                snapshot,
                ino: file.source,
                from: *from,
            }),
            Task::Create(new, at, _) => import(*at, Import::Directory(new.clone())),
            Task::Add(dir, additions) => {
                let entries = additions.iter().map(|it| it.entry.clone()).collect();
                import(
                    additions[0].entry.cookie.place(*dir),
                    Import::Entries(*dir, entries),
                )
            }
            Task::AddLayout(file, layout) => import(
                file.target.place(),
                Import::Layout(file.target, layout.clone()),
            ),
        }
    }

    fn advance(&mut self, scope: Scope, task: Task, reply: MetaReply, held: Places) {
        match (task, reply) {
            (Task::Reserve(link, tried), MetaReply::Reserved(numbers)) => match numbers.first() {
                Some(target) => self.link(scope, link, *target),
                // A split has divided the bucket.
                None => self.reserve(scope, link, tried),
            },
            (Task::List(created), MetaReply::Clone(CloneReply::Directory(page))) => {
                self.listed(scope, created, page)
            }
            (Task::Create(new, _, waiting), _) if held.end < new.ino.bucket().places().end => {
                self.ready
                    .push((scope, Task::Create(new, Place(held.end), waiting)));
            }
            (Task::Create(_, _, waiting), _) => self.ready.extend(waiting),
            (Task::Add(dir, additions), MetaReply::Reserved(targets)) => {
                let mut rest = additions.into_iter();
                for (target, addition) in targets.into_iter().zip(&mut rest) {
                    self.added(scope, dir, addition, target);
                }
                if !rest.as_slice().is_empty() {
                    self.ready.push((scope, Task::Add(dir, rest.collect())));
                }
            }
            (Task::Probe(entry), MetaReply::Clone(CloneReply::Inode(image))) => {
                if image.inode.nlink != 1 {
                    self.defer(scope.dir, entry);
                } else if scope.mode == Mode::Copy {
                    self.add_linked(scope, entry.child, vec![(scope.dir.target, entry)], image);
                }
            }
            (Task::Read(source, links), MetaReply::Clone(CloneReply::Inode(image))) => {
                self.add_linked(scope, source, links, image)
            }
            (Task::ReadLayout(file, _), MetaReply::Clone(CloneReply::Inode(image))) => self
                .ready
                .push((scope, Task::AddLayout(file, image.layout))),
            (Task::AddLayout(file, layout), _) => self.layout_added(scope, file, &layout),
            (task, _) => self.ready.push((scope, task)),
        }
    }

    fn nearby(&mut self, bucket: Bucket) -> Bucket {
        Bucket(bucket.0 ^ (self.random.next_u32() & NEARBY))
    }

    fn reserve(&mut self, scope: Scope, link: Link, tried: Bucket) {
        let bucket = self.nearby(tried);
        self.ready.push((scope, Task::Reserve(link, bucket)));
    }

    fn link(&mut self, scope: Scope, (dir, mut entry): Link, target: Ino) {
        let source = core::mem::replace(&mut entry.child, target);
        let addition = Addition {
            entry,
            source,
            other_links: Vec::new(),
        };
        self.ready.push((scope, Task::Add(dir, vec![addition])));
    }

    /// Keeps a name of a file with hard links until the end of the walk.
    fn defer(&mut self, dir: CopiedDirectory, entry: EntryImage) {
        let names = self.links.entry(entry.child).or_default();
        names.push((dir.target, entry));
        self.linked
            .take_if(|it| it.insert(dir) && it.len() > DIRECTORIES_MAX);
    }

    fn listed(&mut self, scope: Scope, created: Option<NewDirectory>, page: Listing) {
        let Listing {
            image,
            times,
            entries,
            next,
        } = page;
        let (dir, at) = (scope.dir, |from: Cookie| Scope { from, ..scope });
        let is_current = created.as_ref().is_some_and(|it| it.times >= times);
        let Some(mut new) = created.or(image.map(|image| NewDirectory {
            ino: dir.target,
            parent: dir.parent,
            image,
            times,
        })) else {
            return self.ready.push((scope, Task::List(None)));
        };
        new.times = new.times.max(times);
        // In cookie order, so that a directory's progress is one cookie.
        let (mut jobs, mut files) = (Vec::new(), Vec::new());
        for entry in entries.into_iter().filter(|it| it.cookie >= scope.from) {
            let (source, own) = (entry.child, at(entry.cookie));
            if entry.kind == FileKind::Directory {
                if scope.mode != Mode::Links {
                    let bucket = self.nearby(source.bucket());
                    jobs.push((own, Task::Reserve((dir.target, entry), bucket)));
                }
            } else if entry.image.is_some() {
                files.push(Addition {
                    entry,
                    source,
                    other_links: Vec::new(),
                });
            } else if self.links.contains_key(&source) {
                self.defer(dir, entry);
            } else {
                jobs.push((own, Task::Probe(entry)));
            }
        }
        jobs.extend(next.map(|from| (at(from.max(scope.from)), Task::List(Some(new.clone())))));
        jobs.reverse();
        if !files.is_empty() && scope.mode == Mode::Copy {
            jobs.push((scope, Task::Add(dir.target, files)));
        }
        match is_current {
            true => self.ready.extend(jobs),
            false => self
                .ready
                .push((scope, Task::Create(new, dir.target.place(), jobs))),
        }
    }

    /// Every copy creates the inode under the same one of its names, so that it is created once.
    fn add_linked(
        &mut self,
        scope: Scope,
        source: Ino,
        mut other_links: Vec<Link>,
        image: Box<InodeImage>,
    ) {
        other_links.compact_sort_by_key(|(dir, entry)| (*dir, entry.cookie));
        other_links.dedup_by_key(|(dir, entry)| (*dir, entry.cookie));
        let (dir, mut entry) = other_links.pop().expect("a listed file has a name");
        entry.image = Some(image);
        let addition = Addition {
            entry,
            source,
            other_links,
        };
        self.ready.push((scope, Task::Add(dir, vec![addition])));
    }

    fn added(&mut self, scope: Scope, parent: Ino, addition: Addition, target: Ino) {
        let source = addition.source;
        if addition.entry.kind == FileKind::Directory {
            let dir = CopiedDirectory {
                source,
                target,
                parent,
            };
            if scope.mode != Mode::Copy || !self.resumed.contains(&dir) {
                self.ready.push(walk(dir, Cookie::START, scope.mode));
            }
        } else if let Some(image) = addition.entry.image {
            self.layout_added(scope, Pair { source, target }, &image.layout);
        }
        for link in addition.other_links {
            self.link(scope, link, target);
        }
    }

    fn layout_added(&mut self, scope: Scope, file: Pair, layout: &Layout) {
        if let Some(borrowed) = &mut self.borrowed {
            borrowed.extend(layout.bases.iter().map(|base| base.origin.snapshot));
        }
        self.ready.extend(
            layout
                .next
                .map(|from| (scope, Task::ReadLayout(file, from))),
        );
    }
}

//! The requests that copy a snapshot's tree into a clone.
//!
//! The copy stores no progress. An import returns the inode that an entry already has, so a new master walks the tree
//! again and adds what is missing, also while the old master is still at work.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::attr::FileKind;
use polyfs_schema::clone::{
    CloneQuery, CloneReply, EntryImage, Import, InodeImage, Layout, Listing, NewDirectory,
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

/// One request, with what its successors need.
#[derive(Clone, Debug)]
enum Task {
    /// Reserves a directory's number.
    Reserve(Link, Bucket),
    List {
        dir: Pair,
        parent: Ino,
        from: Cookie,
        created: Option<NewDirectory>,
    },
    /// Creates a directory's fragments from a place on. The tasks wait for the last.
    Create(NewDirectory, Place, Vec<Self>),
    Add(Ino, Vec<Addition>),
    /// Reads a file that was listed without its inode.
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

/// See the module. Once it is done, [`Sweep::seal`](super::Sweep::seal) must run before the clone is mounted.
#[derive(Clone, Debug)]
pub struct TreeCopy {
    snapshot: VolumeEra,
    clone: VolumeId,
    /// A stack, so that few pages are in memory.
    ready: Vec<Task>,
    in_flight: SortedMap<u64, Task>,
    last_id: u64,
    /// The names of files with hard links, or whose inode is in another region. They wait until all names are known.
    links: SortedMap<Ino, Vec<Link>>,
    is_walked: bool,
    /// `None` if another copy finished first.
    borrowed: Option<BTreeSet<VolumeEra>>,
    random: SplitMix64,
}

impl TreeCopy {
    /// Starts at the snapshot's root.
    #[must_use]
    pub fn new(snapshot: VolumeEra, root: Ino, clone: VolumeId) -> Self {
        let dir = Pair {
            source: root,
            target: clone.root(),
        };
        Self {
            snapshot,
            clone,
            ready: vec![Task::List {
                dir,
                parent: dir.target,
                from: Cookie::START,
                created: None,
            }],
            in_flight: SortedMap::new(),
            last_id: 0,
            links: SortedMap::new(),
            is_walked: false,
            borrowed: Some(BTreeSet::new()),
            random: SplitMix64::seed_from_u64(clone.0.into()),
        }
    }

    /// The next request to send. If there is none and none is in flight, the copy is done.
    pub fn poll_request(&mut self) -> Option<CopyRequest> {
        if self.in_flight.len() >= WINDOW || self.borrowed.is_none() {
            return None;
        }
        self.is_walked |= self.ready.is_empty() && self.in_flight.is_empty();
        let task = match self.ready.pop() {
            None if self.is_walked => self
                .links
                .pop_first()
                .map(|(ino, links)| Task::Read(ino, links)),
            next => next,
        }?;
        let (place, body) = self.request(&task);
        self.last_id += 1;
        self.in_flight.insert(self.last_id, task);
        Some(CopyRequest {
            id: self.last_id,
            place,
            body,
        })
    }

    /// Handles the result from a region that held `held`, or `None` after a timeout or refusal. A request that has failed
    /// is polled again, so the driver should pause first.
    pub fn on_reply(&mut self, id: u64, response: Option<(Result<MetaReply, FsError>, Places)>) {
        let Some(task) = self.in_flight.remove(&id) else {
            return;
        };
        match (task, response) {
            (task, Some((Ok(reply), held))) => self.advance(task, reply, held),
            (_, Some((Err(FsError::ReadOnly), _))) => self.borrowed = None,
            (Task::Reserve(link, tried), Some(_)) => self.reserve(link, tried),
            (task, _) => self.ready.push(task),
        }
    }

    /// The snapshots that the finished clone borrows from, if this copy saw all of it.
    #[must_use]
    pub fn into_borrowed(self) -> Option<BTreeSet<VolumeEra>> {
        self.borrowed
    }

    fn request(&self, task: &Task) -> (Place, RequestBody) {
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
            Task::List { dir, from, .. } => export(CloneQuery::Directory {
                snapshot,
                dir: dir.source,
                from: *from,
            }),
            Task::Read(ino, _) => export(CloneQuery::Inode {
                snapshot,
                ino: *ino,
                from: 0,
            }),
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

    fn advance(&mut self, task: Task, reply: MetaReply, held: Places) {
        match (task, reply) {
            (Task::Reserve(link, tried), MetaReply::Reserved(numbers)) => match numbers.first() {
                Some(target) => self.link(link, *target),
                // A split has divided the bucket.
                None => self.reserve(link, tried),
            },
            (
                Task::List {
                    dir,
                    parent,
                    created,
                    ..
                },
                MetaReply::Clone(CloneReply::Directory(page)),
            ) => self.listed(dir, parent, created, page),
            (Task::Create(new, _, waiting), _) if held.end < new.ino.bucket().places().end => {
                self.ready.push(Task::Create(new, Place(held.end), waiting));
            }
            (Task::Create(_, _, waiting), _) => self.ready.extend(waiting),
            (Task::Add(dir, additions), MetaReply::Reserved(targets)) => {
                let mut rest = additions.into_iter();
                for (target, addition) in targets.into_iter().zip(&mut rest) {
                    self.added(dir, addition, target);
                }
                if !rest.as_slice().is_empty() {
                    self.ready.push(Task::Add(dir, rest.collect()));
                }
            }
            (Task::Read(source, links), MetaReply::Clone(CloneReply::Inode(image))) => {
                self.add_linked(source, links, image)
            }
            (Task::ReadLayout(file, _), MetaReply::Clone(CloneReply::Inode(image))) => {
                self.ready.push(Task::AddLayout(file, image.layout))
            }
            (Task::AddLayout(file, layout), _) => self.layout_added(file, &layout),
            (task, _) => self.ready.push(task),
        }
    }

    fn nearby(&mut self, bucket: Bucket) -> Bucket {
        Bucket(bucket.0 ^ (self.random.next_u32() & NEARBY))
    }

    fn reserve(&mut self, link: Link, tried: Bucket) {
        let bucket = self.nearby(tried);
        self.ready.push(Task::Reserve(link, bucket));
    }

    fn link(&mut self, (dir, mut entry): Link, target: Ino) {
        let source = core::mem::replace(&mut entry.child, target);
        self.ready.push(Task::Add(
            dir,
            vec![Addition {
                entry,
                source,
                other_links: Vec::new(),
            }],
        ));
    }

    fn listed(&mut self, dir: Pair, parent: Ino, created: Option<NewDirectory>, page: Listing) {
        let Listing {
            image,
            times,
            entries,
            next,
        } = page;
        let is_current = created.as_ref().is_some_and(|it| it.times >= times);
        let Some(mut new) = created.or(image.map(|image| NewDirectory {
            ino: dir.target,
            parent,
            image,
            times,
        })) else {
            return self.ready.push(Task::List {
                dir,
                parent,
                from: Cookie::START,
                created: None,
            });
        };
        new.times = new.times.max(times);
        let mut tasks = Vec::from_iter(next.map(|from| Task::List {
            dir,
            parent,
            from,
            created: Some(new.clone()),
        }));
        let mut files = Vec::new();
        for entry in entries {
            let source = entry.child;
            if entry.kind == FileKind::Directory {
                tasks.push(Task::Reserve(
                    (dir.target, entry),
                    self.nearby(source.bucket()),
                ));
            } else if entry.image.is_some() {
                files.push(Addition {
                    entry,
                    source,
                    other_links: Vec::new(),
                });
            } else {
                self.links
                    .entry(source)
                    .or_default()
                    .push((dir.target, entry));
            }
        }
        if !files.is_empty() {
            tasks.push(Task::Add(dir.target, files));
        }
        match is_current {
            true => self.ready.extend(tasks),
            false => self
                .ready
                .push(Task::Create(new, dir.target.place(), tasks)),
        }
    }

    /// Every copy creates the inode under the same one of its names, so that it is created once.
    fn add_linked(&mut self, source: Ino, mut other_links: Vec<Link>, image: Box<InodeImage>) {
        other_links.compact_sort_by_key(|(dir, entry)| (*dir, entry.cookie));
        let (dir, mut entry) = other_links.pop().expect("a listed file has a name");
        entry.image = Some(image);
        self.ready.push(Task::Add(
            dir,
            vec![Addition {
                entry,
                source,
                other_links,
            }],
        ));
    }

    fn added(&mut self, parent: Ino, addition: Addition, target: Ino) {
        let pair = Pair {
            source: addition.source,
            target,
        };
        if addition.entry.kind == FileKind::Directory {
            self.ready.push(Task::List {
                dir: pair,
                parent,
                from: Cookie::START,
                created: None,
            });
        } else if let Some(image) = addition.entry.image {
            self.layout_added(pair, &image.layout);
        }
        for link in addition.other_links {
            self.link(link, target);
        }
    }

    fn layout_added(&mut self, file: Pair, layout: &Layout) {
        if let Some(borrowed) = &mut self.borrowed {
            borrowed.extend(layout.bases.iter().map(|base| base.origin.snapshot));
        }
        self.ready
            .extend(layout.next.map(|from| Task::ReadLayout(file, from)));
    }
}

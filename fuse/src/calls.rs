//! What the adapter does for many requests alike: a call goes out with the reply, and whoever completes it answers.
//!
//! Owns the shapes of replies: an entry, attributes, bytes, nothing but success. Which call a request becomes is
//! [`super::adapter`]'s business.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use fuser::{
    Errno, FileHandle, FopenFlags, Generation, INodeNo, LockOwner, Owner, ReplyAttr, ReplyData,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyXattr, Request,
};
use polyfs_client::kernel_cache::{AttrReply, AttrRequest, names};
use polyfs_driver::ClientHandle;
use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{Attr, FileKind, NewInode};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::NAME_BYTES_MAX;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{
    self, Call, DirEntry, FsStats, Handle, OpenFlags, Outcome, RenameMode, Reply,
};

use crate::cached_listings::CachedListings;
use crate::cached_names::CachedNames;
use crate::convert::{self, Numbers};
use crate::directory_cache::DirectoryCache;
use crate::errno::errno;
use crate::export;
use crate::invalidator::Invalidator;
use crate::known::Known;
use crate::listings::{Batch, Listings};
use crate::locks::Locks;
use crate::old_names::OldNames;
use crate::page_cache::{OpenMode, PageCache};
use crate::readers::Readers;
use crate::requests::{Caller, Requests};
use crate::session::Stale;
use crate::syncfs::{self, MountSync};
use crate::unshown::{self, Unshown};
use crate::whereabouts::{Place, Whereabouts};
use crate::writes::Writes;

/// The timeout of entries and attributes that the kernel may not cache (P11).
pub(crate) const KEEP: Duration = Duration::ZERO;
/// Entries fetched for one readdir: about what the kernel's buffer holds.
pub(crate) const ENTRIES_PER_READ: u32 = 256;

/// What fuser calls.
pub(crate) struct Adapter {
    pub(crate) client: ClientHandle,
    pub(crate) numbers: Numbers,
    pub(crate) known: Arc<Known>,
    /// What LOOKUP has found, but for directories. FORGET takes nothing away: it may come after a later LOOKUP.
    pub(crate) files: Arc<Known>,
    /// Inodes whose access ACL the kernel has read and may still cache.
    acls: Arc<Known>,
    pub(crate) listings: Arc<Listings>,
    pub(crate) dirs: Arc<DirectoryCache>,
    pub(crate) pages: Arc<PageCache>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) mount_sync: MountSync,
    pub(crate) whereabouts: Arc<Whereabouts>,
    old_names: Arc<OldNames>,
    pub(crate) unshown: Arc<Unshown>,
    drops: mpsc::Sender<Stale>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) locks: Arc<Locks>,
    pub(crate) readers: Arc<Readers>,
    /// Whether what is read past the page cache can be mapped as well (Linux 6.6).
    pub(crate) maps_past_cache: bool,
    /// Whether the kernel marks the requests of callers without CAP_FSETID (Linux 5.11).
    pub(crate) marks_unprivileged: bool,
}

impl Adapter {
    /// How the kernel is to treat an open file.
    pub(crate) fn way_of(&self, flags: OpenFlags) -> FopenFlags {
        convert::past_the_cache(flags, self.maps_past_cache)
    }

    pub(crate) fn open_mode(&self, flags: OpenFlags) -> OpenMode {
        OpenMode {
            direct: self.way_of(flags).contains(FopenFlags::FOPEN_DIRECT_IO),
            readable: flags.read,
            synchronous: flags.sync || flags.direct,
        }
    }

    /// The caller of a request that changes content. `unprivileged` is the kernel's mark.
    pub(crate) fn writer(&self, request: &Request, unprivileged: bool) -> Caller {
        let keeps = !unprivileged && (self.marks_unprivileged || request.uid() == Some(0));
        Caller::from(request).keeping_set_id(keeps)
    }

    pub(crate) fn new(
        client: ClientHandle,
        numbers: Numbers,
        known: Arc<Known>,
        (requests, locks): (Arc<Requests>, Arc<Locks>),
        drops: mpsc::Sender<Stale>,
        invalidator: Invalidator,
        names: Arc<CachedNames>,
    ) -> Self {
        let pages = Arc::<PageCache>::default();
        Self {
            dirs: Arc::new(DirectoryCache {
                names,
                listings: Arc::new(CachedListings::new(
                    client.clone(),
                    Arc::clone(&requests),
                    numbers,
                    invalidator.clone(),
                )),
                client: client.clone(),
                numbers,
                activity: requests.activity.clone(),
            }),
            writes: Arc::new(Writes {
                client: client.clone(),
                requests: Arc::clone(&requests),
                numbers,
                pages: Arc::clone(&pages),
                invalidator,
            }),
            mount_sync: MountSync::new(client.clone(), Arc::clone(&requests)),
            pages,
            client,
            numbers,
            known,
            files: Arc::default(),
            acls: Arc::default(),
            listings: Arc::default(),
            whereabouts: Arc::default(),
            old_names: Arc::default(),
            unshown: Arc::default(),
            drops,
            requests,
            locks,
            readers: Arc::default(),
            maps_past_cache: false,
            marks_unprivileged: false,
        }
    }

    /// A file may be replaced between the LOOKUP of a path and what the kernel does with it. ENOENT would tell the program that
    /// the name was missing; after ESTALE the kernel walks the path again.
    pub(crate) fn call(
        &self,
        request: impl Into<Caller>,
        call: Call,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let subject = subject(&call).map(|ino| (self.numbers.number(ino), Arc::clone(&self.files)));
        let done = move |outcome: Outcome| match (outcome, subject) {
            (Err(FsError::NotFound), Some((file, files))) if files.contains(file) => {
                done(Err(FsError::Stale));
            }
            (outcome, _) => done(outcome),
        };
        self.requests.call(request.into(), call, done);
    }

    /// OPEN and OPENDIR.
    pub(crate) fn open_call(
        &self,
        request: &Request,
        flags: fuser::OpenFlags,
        unprivileged: bool,
        call: Call,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        if syncfs::precedes_syncfs(request.pid(), flags.0) {
            self.mount_sync.before(request, call, done);
        } else {
            self.call(self.writer(request, unprivileged), call, done);
        }
    }

    pub(crate) fn make(
        &self,
        request: impl Into<Caller>,
        dir: INodeNo,
        name: &OsStr,
        new: NewInode,
        reply: ReplyEntry,
    ) {
        let call = Call::Make {
            dir: self.numbers.ino(dir),
            name: name.as_bytes().to_vec(),
            new,
        };
        let (numbers, whereabouts) = (self.numbers, Arc::clone(&self.whereabouts));
        let here = name.to_owned();
        self.call(request, call, move |outcome| {
            if let Ok(Reply::Attr(attr)) = &outcome
                && attr.kind == FileKind::Directory
            {
                whereabouts.found(numbers.number(attr.ino), dir, &here);
            }
            enter(outcome, numbers, reply);
        });
    }

    /// A call that is answered with an entry.
    pub(crate) fn entry(&self, request: &Request, call: Call, reply: ReplyEntry) {
        let numbers = self.numbers;
        self.call(request, call, move |outcome| enter(outcome, numbers, reply));
    }

    /// RMDIR. The kernel gives up the directory that it found at that name before it asked. If another machine has put one in
    /// its place since, it would be that one which is removed, and the first, which lives on elsewhere, in which nothing
    /// could be made any more through this mount. After ESTALE the kernel looks again and repeats the call.
    pub(crate) fn remove_dir(&self, request: &Request, at: Place, reply: ReplyEmpty) {
        let (tid, entry) = (
            request.pid(),
            (self.numbers.ino(at.0), at.1.as_bytes().to_vec()),
        );
        // Without a LOOKUP of its own, the thread has used a cached name.
        let victim = self
            .whereabouts
            .looked_up(tid, &at)
            .map(|number| self.numbers.ino(number))
            .or_else(|| self.dirs.names.last_granted(&entry).filter(|_| tid != 0))
            .or_else(|| self.victim(tid, &at));
        let (dir, name) = entry;
        let call = Call::RemoveDir { dir, name, victim };
        let whereabouts = Arc::clone(&self.whereabouts);
        self.change_name(request, call, move |outcome| {
            if matches!(outcome, Ok(_) | Err(FsError::Stale)) {
                whereabouts.none_at(at);
            }
            match outcome {
                Ok(_) => reply.ok(),
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    /// A call that removes or moves names which the kernel may cache.
    fn change_name(
        &self,
        request: &Request,
        call: Call,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let end = self.dirs.names.begin_change(request.pid(), &call);
        self.call(request, call, move |outcome| {
            end(&outcome);
            done(outcome);
        });
    }

    /// The directory that the kernel takes to be there.
    fn victim(&self, tid: u32, at: &Place) -> Option<Ino> {
        let directory = self.whereabouts.meant(tid, at)?;
        Some(self.numbers.ino(directory))
    }

    /// RENAME2. A directory that is replaced the kernel gives up as in RMDIR.
    pub(crate) fn rename(
        &self,
        request: &Request,
        from: Place,
        to: Place,
        mode: RenameMode,
        reply: ReplyEmpty,
    ) {
        let replaces = mode.for_target() == RenameMode::Replace;
        let victim = self.victim(request.pid(), &to).filter(|_| replaces);
        // The kernel asks only if it has found two inodes there, one after the other: it would give up the second, which stays.
        if from == to && victim.is_some() {
            return reply.error(errno(FsError::Stale));
        }
        let call = Call::Rename {
            dir: self.numbers.ino(from.0),
            name: from.1.as_bytes().to_vec(),
            to_dir: self.numbers.ino(to.0),
            to_name: to.1.as_bytes().to_vec(),
            mode,
            victim,
        };
        let whereabouts = Arc::clone(&self.whereabouts);
        self.change_name(request, call, move |outcome| match outcome {
            Ok(_) => {
                whereabouts.renamed(from, to, mode == RenameMode::Exchange);
                reply.ok();
            }
            Err(error) => {
                if error == FsError::Stale {
                    whereabouts.none_at(to);
                }
                reply.error(errno(error));
            }
        });
    }

    /// A call that is answered with attributes.
    pub(crate) fn attr(&self, request: impl Into<Caller>, call: Call, reply: ReplyAttr) {
        let (numbers, pages) = (self.numbers, Arc::clone(&self.pages));
        let truncates = matches!(call, Call::SetAttr { size: Some(_), .. });
        self.call(request, call, move |outcome| match outcome {
            Ok(Reply::Attr(attr)) => {
                let ino = numbers.number(attr.ino);
                if truncates {
                    pages.size(ino, |size| size.set(attr.size));
                } else {
                    pages.report_size(ino, &attr);
                }
                reply.attr(&KEEP, &numbers.attr(&attr));
            }
            other => reply.error(failure(other)),
        });
    }

    /// LOOKUP. The kernel may keep the attributes for a blink: of these and of GETATTR's it sees whether it was told to drop
    /// them while the answer was on its way (`attr_version`); of those that other answers show it does not.
    pub(crate) fn find(&self, request: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (numbers, tid) = (self.numbers, request.pid());
        self.known.named(dir);
        let (client, known) = (self.client.clone(), Arc::clone(&self.known));
        let (whereabouts, drops) = (Arc::clone(&self.whereabouts), self.drops.clone());
        let (files, here) = (Arc::clone(&self.files), name.to_owned());
        let (old_names, activity) = (Arc::clone(&self.old_names), self.requests.activity.clone());
        let pages = Arc::clone(&self.pages);
        let acls = Arc::clone(&self.acls);
        let (dirs, entry) = (
            Arc::clone(&self.dirs),
            (numbers.ino(dir), name.as_bytes().to_vec()),
        );
        let call = Call::Lookup {
            dir: entry.0,
            name: entry.1.clone(),
        };
        dirs.names.begin_lookup(tid, entry.0);
        dirs.listings.looked_up(entry.0);
        let answer = move |outcome: Outcome, dirs: &DirectoryCache, caches_name: bool| match outcome
        {
            Ok(Reply::Attr(mut attr)) => {
                if attr.kind != FileKind::Directory {
                    files.named(numbers.number(attr.ino));
                    whereabouts.shown_none(tid, (dir, here));
                } else {
                    let directory = numbers.number(attr.ino);
                    let old = whereabouts.found(directory, dir, &here);
                    if old.is_some() {
                        dirs.names
                            .moved(attr.ino, &(numbers.ino(dir), here.as_bytes().to_vec()));
                    }
                    whereabouts.shown(tid, directory, (dir, here));
                    if let Some(old) = old {
                        // Within one directory the kernel moves it even in the middle of rename(2).
                        let in_the_way = (old.0 != dir).then(|| old_names.add(directory));
                        // Without the mount's threads the mount is over.
                        let _ = drops.send(Stale::Name(old, in_the_way));
                    } else if old_names.contains(directory) {
                        let step = activity.begin();
                        let answer = move || {
                            enter(Ok(Reply::Attr(attr)), numbers, reply);
                            drop(step);
                        };
                        return old_names.after(directory, answer);
                    }
                }
                let number = numbers.number(attr.ino);
                if pages.is_mixed(number) {
                    return pages.when_size_is_safe(number, attr.size, move || {
                        enter(Ok(Reply::Attr(attr)), numbers, reply)
                    });
                }
                pages.report_size(number, &attr);
                if caches_name {
                    // The GETATTR that follows shows when the kernel has started the entry's timeout.
                    return reply.entry_with_ttls(
                        &KEEP,
                        &names::TIMEOUT,
                        &numbers.attr(&attr),
                        Generation(0),
                    );
                }
                // What the kernel may not know yet it could not be told to drop.
                // A LOOKUP under a new name leaves a cached ACL in place; the GETATTR that follows drops it.
                let keep = if !hide_own_writes(&client, AttrRequest::Entry, &mut attr)
                    && known.contains(number)
                    && attr.mode & AclKind::Access.flag() == 0
                    && !acls.contains(number)
                    && (attr.kind != FileKind::Directory || dirs.is_current(&attr))
                {
                    client.keep_attr(&attr)
                } else {
                    KEEP
                };
                reply.entry_with_ttls(&keep, &KEEP, &numbers.attr(&attr), Generation(0));
            }
            other => {
                whereabouts.shown_none(tid, (dir, here));
                reply.error(failure(other));
            }
        };
        self.call(request, call, move |outcome| {
            let grant = dirs.names.end_lookup(tid, entry.0, &entry.1, &outcome);
            answer(outcome, &dirs, grant.is_some());
            dirs.names.replied(grant);
        });
    }

    /// GETATTR.
    pub(crate) fn look(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let numbers = self.numbers;
        self.known.named(ino);
        self.acls.forgotten(ino);
        let client = self.client.clone();
        let (pages, number, reader) = (Arc::clone(&self.pages), ino, fh.map(|_| request.pid()));
        let ino = numbers.ino(ino);
        let (tid, writes) = (request.pid(), Arc::clone(&self.writes));
        let dirs = Arc::clone(&self.dirs);
        dirs.names.confirm(tid);
        let call = match fh {
            None => Call::GetAttr { ino },
            Some(fh) => Call::Revalidate {
                ino,
                handle: handle(fh),
            },
        };
        self.call(request, call, move |outcome| match outcome {
            _ if export::opens_deleted(&outcome, &pages, number, tid) => reply.error(Errno::ESTALE),
            Ok(Reply::Attr(attr)) if attr.kind == FileKind::Directory => {
                dirs.reply(attr, tid, reply)
            }
            // Not cached, so that every read(2) of such a file announces its thread.
            Ok(Reply::Attr(attr)) if pages.is_mixed(number) => {
                Arc::clone(&pages).when_size_is_safe(number, attr.size, move || {
                    if let Some(tid) = reader {
                        pages.note_reader(number, tid);
                    }
                    reply.attr(&KEEP, &numbers.attr(&attr));
                });
            }
            Ok(Reply::Attr(mut attr)) => {
                let purpose = reader.map_or(AttrRequest::Stat, |_| AttrRequest::Read);
                let may_lag = pages.report_size(number, &attr);
                let is_hidden = hide_own_writes(&client, purpose, &mut attr);
                if may_lag && fh.is_some() {
                    writes.publish_size(number, attr.size, is_hidden, move || {
                        pages
                            .when_repaired(number, move || reply.attr(&KEEP, &numbers.attr(&attr)));
                    });
                } else if is_hidden || (may_lag && pages.is_open(number)) {
                    pages.when_repaired(number, move || reply.attr(&KEEP, &numbers.attr(&attr)));
                } else {
                    reply.attr(&client.keep_attr(&attr), &numbers.attr(&attr));
                }
            }
            other => reply.error(failure(other)),
        });
    }

    /// A call that is answered with nothing but success.
    pub(crate) fn empty(&self, request: impl Into<Caller>, call: Call, reply: ReplyEmpty) {
        self.call(request, call, move |outcome| match outcome {
            Ok(_) => reply.ok(),
            Err(error) => reply.error(errno(error)),
        });
    }

    /// A call that allocates up to `len` bytes of a file: ENOSPC at once when the cluster has less free than what the
    /// file lacks of them. Chunks are only named when they are allocated, so nothing else would say so before the writes.
    pub(crate) fn allocate(
        &self,
        caller: Caller,
        ino: Ino,
        len: u64,
        call: Call,
        reply: ReplyEmpty,
    ) {
        let requests = Arc::clone(&self.requests);
        let client = self.client.clone();
        self.call(caller, Call::GetAttr { ino }, move |outcome| {
            let held = match outcome {
                Ok(Reply::Attr(attr)) => attr.allocated,
                other => return reply.error(failure(other)),
            };
            let then = Arc::clone(&requests);
            let asked = move |outcome| match outcome {
                Ok(Reply::Stats(stats)) => {
                    let (stats, error) =
                        crate::space::for_allocation(len, stats, client.volume_stats());
                    if lacks(len, held, stats) {
                        return reply.error(errno(error));
                    }
                    let done = move |outcome: Outcome| match outcome {
                        Ok(_) => reply.ok(),
                        Err(error) => reply.error(errno(error)),
                    };
                    then.call(caller, call, done);
                }
                other => reply.error(failure(other)),
            };
            requests.call(caller, Call::StatFs, asked);
        });
    }

    /// A call that is answered with bytes.
    pub(crate) fn data(&self, request: &Request, call: Call, reply: ReplyData) {
        self.call(request, call, move |outcome| match outcome {
            Ok(Reply::Data(bytes)) => reply.data(&bytes),
            other => reply.error(failure(other)),
        });
    }

    /// A call that is answered as xattr calls are: with the length when `size` is 0.
    /// Who is not root is not shown names of `trusted.` (xattr(7)): the kernel refuses him their values itself.
    pub(crate) fn xattr(&self, request: &Request, call: Call, size: u32, reply: ReplyXattr) {
        let acl = match &call {
            Call::GetXattr { ino, name } if name == AclKind::Access.xattr() => {
                Some((Arc::clone(&self.acls), self.numbers.number(*ino)))
            }
            _ => None,
        };
        let is_root = request.uid() == Some(0);
        let shows = move |name: &Vec<u8>| is_root || !name.starts_with(b"trusted.");
        self.call(request, call, move |outcome| {
            let bytes = match outcome {
                Ok(Reply::Data(bytes)) => {
                    if let Some((acls, number)) = acl {
                        acls.named(number);
                    }
                    bytes
                }
                Ok(Reply::Names(names)) => names
                    .into_iter()
                    .filter(shows)
                    .flat_map(|name| [name, vec![0]])
                    .flatten()
                    .collect(),
                other => return reply.error(failure(other)),
            };
            match u32::try_from(bytes.len()) {
                Ok(len) if size == 0 => reply.size(len),
                Ok(len) if len <= size => reply.data(&bytes),
                _ => reply.error(Errno::ERANGE),
            }
        });
    }
}

/// Prepares a reply so that the kernel keeps its pages across the mount's own writes. If so, the reply must have no timeout.
fn hide_own_writes(client: &ClientHandle, request: AttrRequest, attr: &mut Attr) -> bool {
    if attr.kind != FileKind::Regular {
        return false;
    }
    let reply = client.attr_reply(request, attr);
    if let AttrReply::WithMtime(mtime) = reply {
        attr.mtime = mtime;
    }
    reply != AttrReply::Current
}

fn enter(outcome: Outcome, numbers: Numbers, reply: ReplyEntry) {
    match outcome {
        Ok(Reply::Attr(attr)) => reply.entry(&KEEP, &numbers.attr(&attr), Generation(0)),
        other => reply.error(failure(other)),
    }
}

/// Whether `len` bytes of a file that holds `held`, perhaps among them, can't fit.
fn lacks(len: u64, held: u64, stats: FsStats) -> bool {
    len.saturating_sub(held) > stats.bytes_free
}

/// The number for a call that failed, or for an outcome that does not belong to it.
pub(crate) fn failure(outcome: Outcome) -> Errno {
    match outcome {
        Err(error) => errno(error),
        Ok(reply) => {
            tracing::error!(?reply, "reply type does not match the call");
            Errno::EIO
        }
    }
}

/// The inode of a call that a path leads to, if nothing else can be missing for it.
const fn subject(call: &Call) -> Option<Ino> {
    match call {
        Call::GetAttr { ino }
        | Call::SetAttr { ino, .. }
        | Call::ReadLink { ino }
        | Call::Open { ino, .. }
        | Call::GetXattr { ino, .. }
        | Call::SetXattr { ino, .. }
        | Call::ListXattr { ino }
        | Call::RemoveXattr { ino, .. } => Some(*ino),
        _ => None,
    }
}

/// Whether the kernel may ask for this name at all.
pub(crate) fn too_long(name: &OsStr) -> bool {
    name.as_bytes().len() > NAME_BYTES_MAX
}

pub(crate) fn handle(fh: FileHandle) -> Handle {
    Handle(fh.0)
}

pub(crate) fn owner(owner: LockOwner) -> vfs::LockOwner {
    vfs::LockOwner(owner.0)
}

/// Entries for the kernel's buffer.
pub(crate) struct Listed {
    listings: Arc<Listings>,
    handle: FileHandle,
    after: Cookie,
    plus: bool,
    batch: Batch,
}

impl Listed {
    /// Adds them until `add` says that the buffer is full; the others are for the next request.
    pub(crate) fn into(self, add: impl FnMut(&DirEntry) -> bool) {
        let at = (self.after, self.plus);
        self.listings.fill(self.handle, at, self.batch, add);
    }
}

impl Adapter {
    /// Entries of an open directory from an offset on: what is left of those that were fetched, or the next.
    pub(crate) fn list(
        &self,
        request: &Request,
        (ino, fh, offset): (INodeNo, FileHandle, u64),
        plus: bool,
        done: impl FnOnce(Result<Listed, Errno>) + Send + 'static,
    ) {
        let (ino, cookie) = (self.numbers.ino(ino), Cookie(offset));
        self.dirs.listings.read(ino, handle(fh), offset);
        let listings = Arc::clone(&self.listings);
        let listed = move |batch| Listed {
            listings,
            handle: fh,
            after: cookie,
            plus,
            batch,
        };
        if let Some(rest) = self.listings.take(fh, cookie, plus) {
            return done(Ok(listed(rest)));
        }
        let call = Call::ReadDir {
            ino,
            handle: handle(fh),
            cookie,
            limit: ENTRIES_PER_READ,
            plus,
        };
        let (pages, numbers) = (Arc::clone(&self.pages), self.numbers);
        let client = self.client.clone();
        self.call(request, call, move |outcome| match outcome {
            Ok(Reply::Entries(mut entries)) => {
                for entry in &mut entries {
                    // A listing must not reveal the size of an unfinished direct write.
                    entry
                        .attr
                        .take_if(|attr| pages.is_mixed(numbers.number(attr.ino)));
                    if let Some(attr) = &mut entry.attr {
                        pages.report_size(numbers.number(attr.ino), attr);
                        if pages.is_open(numbers.number(attr.ino)) {
                            hide_own_writes(&client, AttrRequest::Entry, attr);
                        }
                    }
                }
                let ends = u32::try_from(entries.len()).is_ok_and(|len| len < ENTRIES_PER_READ);
                let entries = entries.into();
                done(Ok(listed(Batch { entries, ends })));
            }
            other => done(Err(failure(other))),
        });
    }
}

/// Adds an entry, with its attributes if it has any. Answers whether the buffer is full.
pub(crate) fn add_plus(reply: &mut ReplyDirectoryPlus, numbers: Numbers, entry: &DirEntry) -> bool {
    let (name, number) = (OsStr::from_bytes(&entry.name), numbers.number(entry.ino));
    let attr = match &entry.attr {
        Some(attr) if is_shown(entry) => numbers.attr(attr),
        _ => unshown::attr(number, entry.kind),
    };
    reply.add(number, entry.cookie.0, name, &KEEP, &attr, Generation(0))
}

/// Whether the kernel learns of the inode itself by the entry.
pub(crate) fn is_shown(entry: &DirEntry) -> bool {
    entry.attr.is_some() && entry.cookie > Cookie::DOT_DOT
}

pub(crate) fn new_inode(Owner { uid, gid }: Owner, kind: FileKind, mode: u16) -> NewInode {
    NewInode {
        kind,
        mode,
        uid,
        gid,
        rdev: 0,
        target: Bytes::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_file_holds_already_needs_no_room() {
        let stats = FsStats {
            bytes_total: 100,
            bytes_free: 10,
            inodes_used: 0,
        };
        assert!(!lacks(10, 0, stats));
        assert!(lacks(11, 0, stats));
        assert!(!lacks(60, 50, stats));
        assert!(!lacks(5, 50, stats));
        assert!(lacks(u64::MAX, 0, stats));
    }
}

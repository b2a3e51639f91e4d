//! The state that a mount's request handlers share, and the calls that need no handler of their own.

use std::io;
use std::sync::{Arc, OnceLock};

use fuser::{FileAttr, ReplyEmpty, Request};
use polyfs_driver::ClientHandle;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Outcome};

use crate::caches::cached_listings::CachedListings;
use crate::caches::cached_names::CachedNames;
use crate::caches::dentries::Dentries;
use crate::caches::directory_cache::DirectoryCache;
use crate::caches::inode_set::InodeSet;
use crate::caches::listings::Listings;
use crate::caches::old_names::OldNames;
use crate::caches::page_cache::PageCache;
use crate::caches::placeholders::Placeholders;
use crate::caches::recent_lookups::RecentLookups;
use crate::calls::last_known::LastKnown;
use crate::calls::requests::Requests;
use crate::calls::syncfs::MountSync;
use crate::events::{Events, script};
use crate::handlers::{root_attr, space};
use crate::locking::locks::Locks;
use crate::notify::invalidator::Invalidator;
use crate::process::caller::Caller;
use crate::process::privileges;
use crate::protocol::capabilities::Features;
use crate::protocol::convert::Numbers;
use crate::protocol::errno::errno;

/// One mount, apart from its connection to the kernel.
pub(crate) struct Context {
    pub(crate) client: ClientHandle,
    pub(crate) numbers: Numbers,
    pub(crate) requests: Arc<Requests>,
    pub(crate) invalidator: Invalidator,
    pub(crate) pages: Arc<PageCache>,
    pub(crate) dirs: Arc<DirectoryCache>,
    pub(crate) locks: Arc<Locks>,
    pub(crate) mount_sync: MountSync,
    pub(crate) events: Arc<Events>,
    /// Inodes that the kernel has named in a request, and not forgotten since.
    pub(crate) known: InodeSet,
    /// Non-directories that LOOKUP has found. FORGET removes none, because it may arrive after a later LOOKUP.
    pub(crate) files: Arc<InodeSet>,
    /// Inodes whose access ACL the kernel has read and may still cache.
    pub(crate) acls: InodeSet,
    pub(crate) listings: Arc<Listings>,
    pub(crate) dentries: Arc<Dentries>,
    pub(crate) old_names: Arc<OldNames>,
    pub(crate) recent_lookups: Arc<RecentLookups>,
    pub(crate) placeholders: Arc<Placeholders>,
    pub(crate) space: Arc<LastKnown<space::Space>>,
    pub(crate) root_attr: Arc<LastKnown<FileAttr>>,
    features: OnceLock<Features>,
}

impl Context {
    pub(crate) fn start(client: &ClientHandle, root: Ino) -> io::Result<Arc<Self>> {
        let (numbers, requests) = (Numbers { root }, Requests::new(client.clone(), root)?);
        let invalidator = Invalidator::new(client.clone(), requests.activity.clone());
        let calls = || Arc::clone(&requests);
        let pages = PageCache::new(client.clone(), calls(), numbers, invalidator.clone());
        let listings = CachedListings::new(client.clone(), calls(), numbers, invalidator.clone());
        Ok(Arc::new(Self {
            client: client.clone(),
            dirs: Arc::new(DirectoryCache {
                names: CachedNames::new(client.clone()),
                listings: Arc::new(listings),
                client: client.clone(),
                numbers,
                activity: requests.activity.clone(),
            }),
            locks: Locks::new(client.clone(), calls(), Arc::clone(&pages), numbers),
            mount_sync: MountSync::new(client.clone(), calls(), Arc::clone(&pages)),
            events: Events::new(client.clone(), calls(), numbers),
            numbers,
            requests,
            invalidator,
            pages,
            known: InodeSet::default(),
            files: Arc::default(),
            acls: InodeSet::default(),
            listings: Arc::default(),
            dentries: Arc::default(),
            old_names: Arc::default(),
            recent_lookups: Arc::default(),
            placeholders: Arc::default(),
            space: space::last_known(client),
            root_attr: LastKnown::new(root_attr::UNKNOWN),
            features: OnceLock::new(),
        }))
    }

    /// INIT. The first one counts: a later one only replays it.
    pub(crate) fn set_features(&self, features: Features) {
        self.pages
            .set_features(*self.features.get_or_init(|| features));
    }

    pub(crate) fn features(&self) -> Features {
        *self.features.get().expect("INIT is the first request")
    }

    /// Whether the request repeats another mount's change, and must get a scripted reply.
    pub(crate) fn is_replay(&self, request: &Request) -> bool {
        self.requests.replayers.is_own(request.pid())
    }

    /// The caller of a request that changes content. `unprivileged` is the kernel's mark.
    pub(crate) fn writer(&self, request: &Request, unprivileged: bool) -> Caller {
        let is_privileged = self.features().marks_unprivileged || request.uid() == Some(0);
        Caller::from(request).keeping_set_id(!unprivileged && is_privileged)
    }

    /// A file may be replaced between the LOOKUP of a path and the request that uses it. ENOENT would tell the program that
    /// the name was missing; after ESTALE the kernel walks the path again.
    pub(crate) fn call(
        &self,
        request: impl Into<Caller>,
        call: Call,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        // fanotify(7) passes a dummy inode on to its listeners.
        if subject(&call).is_some_and(|ino| script::dummy_kind(self.numbers.number(ino)).is_some())
        {
            return done(Err(FsError::Stale));
        }
        let subject = subject(&call).map(|ino| (self.numbers.number(ino), Arc::clone(&self.files)));
        let done = move |outcome: Outcome| match (outcome, subject) {
            (Err(FsError::NotFound), Some((file, files))) if files.contains(file) => {
                done(Err(FsError::Stale));
            }
            (outcome, _) => done(outcome),
        };
        let caller = request.into();
        let Some(clearing) = privileges::clearing_for_tokens(&call) else {
            return self.requests.call(caller, call, done);
        };
        let (requests, again) = (Arc::clone(&self.requests), call.clone());
        self.requests
            .call(caller, call, move |outcome| match outcome {
                Err(FsError::NotPermitted) => requests.call_after(caller, clearing, again, done),
                outcome => done(outcome),
            });
    }

    /// A call whose reply has no content.
    pub(crate) fn empty(&self, request: impl Into<Caller>, call: Call, reply: ReplyEmpty) {
        self.call(request, call, move |outcome| match outcome {
            Ok(_) => reply.ok(),
            Err(error) => reply.error(errno(error)),
        });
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

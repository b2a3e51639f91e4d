//! Holds the client's parts, and lends each layer the ones below it.

use polyfs_schema::time::Instant;

use super::content::state::cache::ContentCache;
use super::content::state::context::ContentContext;
use super::deferred::state::Deferral;
use super::env::Env;
use super::interrupts::Interrupts;
use super::locks::table::LockTable;
use super::metadata::cache::MetadataCache;
use super::programs::state::Programs;
use super::requests::context::RequestContext;
use super::requests::table::Requests;
use super::routing::RegionMap;
use super::session::Session;
use super::tasks::Tasks;

/// The progress of an unmount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unmount {
    No,
    /// Calls end and dirty data is written back.
    Draining {
        since: Instant,
        check_at: Instant,
    },
    /// Leases are being returned.
    Releasing(Instant),
    /// The session is being closed.
    Closing,
}

/// Each part uses only those listed after it.
#[derive(Debug)]
pub(super) struct Parts {
    pub(super) unmount: Unmount,
    pub(super) deferral: Deferral,
    pub(super) files: ContentCache,
    pub(super) requests: Requests,
    pub(super) tasks: Tasks,
    pub(super) interrupts: Interrupts,
    pub(super) locks: LockTable,
    pub(super) metadata: MetadataCache,
    pub(super) programs: Programs,
    pub(super) regions: RegionMap,
    pub(super) session: Session,
    pub(super) env: Env,
}

impl Parts {
    pub(super) fn new(mut env: Env) -> Self {
        Self {
            unmount: Unmount::No,
            deferral: Deferral::default(),
            files: ContentCache::default(),
            requests: Requests::default(),
            tasks: Tasks::default(),
            interrupts: Interrupts::default(),
            locks: LockTable::default(),
            metadata: MetadataCache::default(),
            programs: Programs::default(),
            regions: RegionMap::default(),
            session: Session::new(env.rng.next()),
            env,
        }
    }

    pub(super) const fn request_context(&mut self) -> RequestContext<'_> {
        RequestContext {
            requests: &mut self.requests,
            locks: &self.locks,
            metadata: &mut self.metadata,
            regions: &mut self.regions,
            session: &mut self.session,
            env: &mut self.env,
        }
    }

    pub(super) const fn content_context(&mut self) -> ContentContext<'_> {
        self.deferred_context().1
    }

    pub(super) const fn deferred_context(&mut self) -> (&mut Deferral, ContentContext<'_>) {
        let cx = ContentContext {
            files: &mut self.files,
            requests: &mut self.requests,
            tasks: &mut self.tasks,
            interrupts: &mut self.interrupts,
            locks: &mut self.locks,
            metadata: &mut self.metadata,
            regions: &mut self.regions,
            session: &mut self.session,
            env: &mut self.env,
        };
        (&mut self.deferral, cx)
    }
}

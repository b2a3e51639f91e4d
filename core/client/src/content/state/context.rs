//! The parts that the content cache works with.

use super::cache::ContentCache;
use crate::env::Env;
use crate::interrupts::Interrupts;
use crate::locks::table::LockTable;
use crate::metadata::cache::MetadataCache;
use crate::requests::context::RequestContext;
use crate::requests::table::Requests;
use crate::routing::RegionMap;
use crate::session::Session;
use crate::tasks::Tasks;

/// The content cache and the parts below it, borrowed for one event.
pub(crate) struct ContentContext<'a> {
    pub(crate) files: &'a mut ContentCache,
    pub(crate) requests: &'a mut Requests,
    pub(crate) tasks: &'a mut Tasks,
    pub(crate) interrupts: &'a mut Interrupts,
    pub(crate) locks: &'a mut LockTable,
    pub(crate) metadata: &'a mut MetadataCache,
    pub(crate) regions: &'a mut RegionMap,
    pub(crate) session: &'a mut Session,
    pub(crate) env: &'a mut Env,
}

impl ContentContext<'_> {
    pub(crate) const fn request_context(&mut self) -> RequestContext<'_> {
        RequestContext {
            requests: self.requests,
            locks: self.locks,
            metadata: self.metadata,
            regions: self.regions,
            session: self.session,
            env: self.env,
        }
    }
}

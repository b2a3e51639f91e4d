//! The parts that the content cache works with.

use super::cache::ContentCache;
use crate::client::env::Env;
use crate::client::interrupts::Interrupts;
use crate::client::locks::table::LockTable;
use crate::client::metadata::cache::MetadataCache;
use crate::client::requests::context::RequestContext;
use crate::client::requests::table::Requests;
use crate::client::routing::RegionMap;
use crate::client::session::Session;
use crate::client::tasks::Tasks;

/// The content cache and the parts below it, borrowed for one event.
pub(in crate::client) struct ContentContext<'a> {
    pub(in crate::client) files: &'a mut ContentCache,
    pub(in crate::client) requests: &'a mut Requests,
    pub(in crate::client) tasks: &'a mut Tasks,
    pub(in crate::client) interrupts: &'a mut Interrupts,
    pub(in crate::client) locks: &'a mut LockTable,
    pub(in crate::client) metadata: &'a mut MetadataCache,
    pub(in crate::client) regions: &'a mut RegionMap,
    pub(in crate::client) session: &'a mut Session,
    pub(in crate::client) env: &'a mut Env,
}

impl ContentContext<'_> {
    pub(in crate::client) const fn request_context(&mut self) -> RequestContext<'_> {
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

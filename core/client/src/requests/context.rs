//! The parts that the request table works with.

use super::table::Requests;
use crate::env::Env;
use crate::locks::table::LockTable;
use crate::metadata::cache::MetadataCache;
use crate::routing::RegionMap;
use crate::session::Session;

/// The request table and the parts below it, borrowed for one event.
pub(crate) struct RequestContext<'a> {
    pub(crate) requests: &'a mut Requests,
    pub(crate) locks: &'a LockTable,
    pub(crate) metadata: &'a mut MetadataCache,
    pub(crate) regions: &'a mut RegionMap,
    pub(crate) session: &'a mut Session,
    pub(crate) env: &'a mut Env,
}

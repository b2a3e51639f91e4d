//! The parts that the request table works with.

use super::table::Requests;
use crate::client::env::Env;
use crate::client::locks::table::LockTable;
use crate::client::metadata::cache::MetadataCache;
use crate::client::routing::RegionMap;
use crate::client::session::Session;

/// The request table and the parts below it, borrowed for one event.
pub(in crate::client) struct RequestContext<'a> {
    pub(in crate::client) requests: &'a mut Requests,
    pub(in crate::client) locks: &'a LockTable,
    pub(in crate::client) metadata: &'a mut MetadataCache,
    pub(in crate::client) regions: &'a mut RegionMap,
    pub(in crate::client) session: &'a mut Session,
    pub(in crate::client) env: &'a mut Env,
}

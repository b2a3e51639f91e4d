//! The record of the messages and entries that a test can assert on.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::command::CommandBody;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Grant, LeaseDone, LeaseKind, LeaseSerial, RecallKind, RequestBody};
use polyfs_schema::time::Instant;

/// A request of a mount.
#[derive(Debug, PartialEq)]
pub(crate) struct Sent {
    pub mount: usize,
    pub node: NodeId,
    pub group: GroupId,
    pub body: RequestBody,
}

/// What has happened since a test last cleared it.
#[derive(Default)]
pub(crate) struct Trace {
    pub sent: Vec<Sent>,
    /// The requests that a fault has dropped. They are not in `sent`.
    pub dropped: Vec<Sent>,
    /// The requests of mount 0 to the master.
    pub master_requests: Vec<(Instant, MasterRequest)>,
    /// The log entries of all regions.
    pub entries: Vec<CommandBody>,
    /// The leaders' recalls and notices, lost ones included.
    pub recalls: Vec<RecallKind>,
    /// The content leases that were granted to a mount, and that it has not returned.
    pub leases: BTreeMap<(usize, Ino), (LeaseKind, LeaseSerial)>,
    /// The number of calls that did not return at once.
    pub waits: usize,
    /// The file data that mounts have sent and received.
    pub payload_bytes: usize,
    /// The regions that the last lease frame named.
    pub frame_regions: BTreeSet<GroupId>,
    /// The node of each lease frame.
    pub frames: Vec<NodeId>,
    /// The number of times that a kernel had to drop a file's pages.
    pub invalidations: usize,
    /// Each mount and file whose locks were lost.
    pub locks_lost: Vec<(usize, Ino)>,
    /// The volumes that could not be mounted.
    pub refused: Vec<Vec<u8>>,
    /// Whether mount 0 is gone.
    pub has_unmounted: bool,
}

impl Trace {
    pub(crate) fn requests(&self) -> impl Iterator<Item = &RequestBody> {
        self.sent.iter().map(|it| &it.body)
    }

    /// The number of metadata queries.
    pub(crate) fn queries(&self) -> usize {
        self.requests()
            .filter(|it| matches!(it, RequestBody::MetaQuery(_)))
            .count()
    }

    /// The number of entries in the metadata regions.
    pub(crate) fn meta_entries(&self) -> usize {
        let entries = self.entries.iter();
        entries
            .filter(|it| !matches!(it, CommandBody::Data(_)))
            .count()
    }

    /// The flush rounds that mounts have acknowledged.
    pub(crate) fn flushed_rounds(&self) -> Vec<u64> {
        let round = |body: &RequestBody| match body {
            RequestBody::LeaseDone(LeaseDone::Flushed(_, _, round)) => Some(*round),
            _ => None,
        };
        self.requests().filter_map(round).collect()
    }

    pub(crate) fn lease(&self, mount: usize, ino: Ino) -> Option<LeaseKind> {
        self.leases.get(&(mount, ino)).map(|(kind, _)| *kind)
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn note_request(&mut self, sent: Sent) {
        if let RequestBody::LeaseDone(done) = &sent.body
            && let key = (sent.mount, done.ino())
            && let Some((kind, serial)) = self.leases.get_mut(&key)
            && *serial == done.serial()
        {
            match done {
                LeaseDone::Downgraded(..) => *kind = LeaseKind::Shared,
                LeaseDone::Released(..) | LeaseDone::Abandoned(..) => _ = self.leases.remove(&key),
                _ => {}
            }
        }
        self.sent.push(sent);
    }

    pub(super) fn note_grant(&mut self, mount: usize, grant: &Grant) {
        let key = (mount, grant.attr.ino);
        self.leases.insert(key, (grant.kind, grant.serial));
    }
}

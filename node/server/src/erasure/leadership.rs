//! Reads and proposals on behalf of one term and epoch of a data region.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_net::wire::Reply;
use polyfs_schema::erasure::{ErasureOp, ErasureReply};
use polyfs_schema::ids::{Epoch, GroupId, Renewal, SessionId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::request::{
    Answer, Aside, DataOp, DataReply, Header, Request, RequestBody, Space,
};
use polyfs_schema::time::Timestamp;

use crate::erasure::context::ErasureContext;
use crate::group::Group;

/// Keeps a region without a quorum from holding up the others.
const COMMIT_DEADLINE: Duration = Duration::from_secs(20);

/// This node's leadership of a data region.
pub(super) struct Leadership<R: Runtime> {
    pub(super) node: Arc<ErasureContext<R>>,
    pub(super) id: GroupId,
    pub(super) term: u64,
    epoch: Epoch,
    /// Each unanswered proposal holds a clone.
    proposals: Arc<()>,
}

/// The term and epoch, if the replica leads a data region and has applied all entries of earlier leaders.
fn led<R: Runtime>(group: &Group<R>) -> Option<(u64, Epoch)> {
    let replica = group.replica();
    let (applied_term, _) = replica.state().applied_entry();
    let state = replica.is_leader().then(|| replica.state())?;
    let term = replica.metrics().borrow_watched().current_term;
    let region = state.descriptor()?;
    (region.space == Space::Data && applied_term == term).then_some((term, region.epoch))
}

impl<R: Runtime> Leadership<R> {
    pub(super) fn of(node: &Arc<ErasureContext<R>>, group: &Group<R>) -> Option<Self> {
        let (term, epoch) = led(group)?;
        Some(Self {
            node: Arc::clone(node),
            id: group.replica().group(),
            term,
            epoch,
            proposals: Arc::default(),
        })
    }

    /// The group, while this leadership lasts.
    fn group(&self) -> Option<Group<R>> {
        self.node
            .groups
            .group(self.id)
            .filter(|it| led(it) == Some((self.term, self.epoch)))
    }

    /// The last applied entry, while this leadership lasts.
    pub(super) fn applied_index(&self) -> Option<u64> {
        Some(self.group()?.replica().state().applied_entry().1)
    }

    /// Whether an entry that missed its deadline may still be applied.
    pub(super) fn has_proposal_in_flight(&self) -> bool {
        Arc::strong_count(&self.proposals) > 1
    }

    /// Reads one view of the applied state, off the executor.
    pub(super) async fn read<T, F>(&self, read: F) -> Option<T>
    where
        T: Send + 'static,
        F: FnOnce(&dyn KvRead) -> Result<T, KvError> + Send + 'static,
    {
        let group = self.group()?;
        let work = move || group.replica().state().read_intact(read);
        let found = self.node.context.runtime().blocking(Lane::Read, work).await;
        self.group().and(found)
    }

    /// Commits an entry. After `None`, it may or may not be applied.
    pub(super) async fn commit(&self, op: ErasureOp, payload: Bytes) -> Option<ErasureReply> {
        let header = Header {
            group: self.id,
            epoch: self.epoch,
            session: SessionId::CLUSTER,
            renewal: Renewal(0),
            slot: None,
            seen: Timestamp::default(),
            aside: Aside::default(),
        };
        let body = RequestBody::DataOp(DataOp::Erasure(op));
        let ((sender, response), in_flight) = (oneshot::channel(), Arc::clone(&self.proposals));
        let answer = move |reply: Reply, _: Bytes| {
            drop(in_flight);
            drop(sender.send(reply));
        };
        self.group()?
            .request(Request { header, body }, payload, Box::new(answer));
        match R::Async::timeout(COMMIT_DEADLINE, response).await.ok() {
            Some(Ok(Reply::Answer(Answer::Data(Ok(DataReply::Erasure(reply)))))) => Some(reply),
            response => {
                polyfs_log::debug!(group = %self.id, ?response, "cannot commit an erasure entry");
                None
            }
        }
    }
}

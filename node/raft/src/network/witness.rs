//! Prepares a leader's appends for a witness replica: delays them as [`polyfs_replication::witness`] decides, and blanks
//! their commands (P25).

use std::time::Duration;

use futures::future::Either;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::EntryPayload;
use polyfs_net::runtime::Runtime;
use polyfs_replication::witness::{Partner, WitnessGate};
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::planted;

use super::{Network, Request};
use crate::log::GroupLog;
use crate::types::{LogId, Vote};

/// How often a waiting append is reconsidered. No commit waits for it meanwhile, and the next one becomes a batch.
const REVIEW_INTERVAL: Duration = Duration::from_millis(10);

/// The requests to send to the other replica of `network`.
pub(super) fn prepare<R: Runtime, S>(
    network: &Network<R>,
    requests: S,
) -> Either<S, BoxStream<'static, Request<R>>>
where
    S: Stream<Item = Request<R>> + Send + 'static,
{
    if !network.ends.to.is_witness() {
        return Either::Left(requests);
    }
    let start = (network.clone(), requests.boxed());
    let admitted = futures::stream::unfold(start, |(network, mut requests)| async move {
        let mut request = requests.next().await?;
        for entry in &mut request.entries {
            if matches!(entry.payload, EntryPayload::Normal(_)) {
                entry.payload = EntryPayload::Blank;
            }
        }
        if let Some(last) = request.entries.last().map(|entry| entry.log_id) {
            until_admitted(&network, request.vote, last).await?;
        }
        Some((request, (network, requests)))
    });
    Either::Right(admitted.fuse().boxed())
}

/// `None` if the leadership `vote` has ended first.
async fn until_admitted<R: Runtime>(network: &Network<R>, vote: Vote, last: LogId) -> Option<()> {
    // An entry that only the witness has synced would keep both storage replicas from being elected after a power cut.
    if !planted!("witness_ahead_of_leader") {
        let is_durable = network.state.is_durable(last).await;
        is_durable.unwrap_or(false).then_some(())?;
    }
    let log = GroupLog::new(network.log.clone(), network.ends.group);
    while log.term() <= vote.leader_id.term {
        if admits(network, vote, last.index()) || planted!("witness_ahead_of_follower") {
            return Some(());
        }
        network.log.runtime().sleep(REVIEW_INTERVAL).await;
    }
    None
}

fn admits<R: Runtime>(network: &Network<R>, vote: Vote, index: u64) -> bool {
    // There are several partners only while the voters change. One copy besides the leader's is enough.
    let mut partners = network.state.voters();
    partners.retain(|id| *id != network.ends.from && !id.is_witness());
    let is_reachable = partners.iter().any(|id| {
        let node = network.links.node_of(network.ends.group, *id);
        let conn = node.and_then(|node| network.links.to(node));
        conn.is_some_and(|it| it.stats().is_responsive())
    });
    let (committed, allowance) = (
        network.state.applied_index(),
        network.log.detector().allowance().commit(),
    );
    let mut followers = network.followers.lock();
    let synced_by = |id: &ReplicaId| Some(followers.acknowledged.by(*id, vote)?.index());
    let synced = partners.iter().filter_map(synced_by).max().unwrap_or(0);
    let partner = Partner {
        synced,
        is_behind: synced < committed,
        is_reachable,
        allowance,
    };
    let gates = &mut followers.witness_gates;
    gates.retain(|(term, _), _| *term >= vote.leader_id.term);
    let gate: &mut WitnessGate = gates
        .entry((vote.leader_id.term, network.ends.to))
        .or_default();
    gate.admits(network.log.runtime().now().mono, index, partner)
}

//! Receipts: a voter's word that it has an entry, which need not be durable yet (P24).
//!
//! Raft knows nothing of them, so commits and elections are as without them. [`polyfs_replication::receipts`] has the rule.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::EntryPayload;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Ends, RaftCall, RaftReply, Refused, Reply};
use polyfs_replication::receipts;
use polyfs_schema::command::LoggedCommand;
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::stored::Stored as _;

use crate::log::{GroupLog, READ_BYTES_MAX};
use crate::replica::Replica;
use crate::types::{Entry, LogId, term_of};

/// How long a replica waits for an entry, and a leader for the receipts.
const DEADLINE: Duration = Duration::from_millis(100);
/// For this long after it wanted receipts, a leader sends each entry to all followers at once.
const WANTED_FOR: Duration = Duration::from_millis(250);

/// Whether this leader can collect receipts that count, and they are likely to come before the commit.
pub fn are_useful<R: Runtime>(replica: &Replica<R>) -> bool {
    replica.state().log.write_time() > replica.round_trip()
        && voters(replica).is_some()
        && is_healthy(replica)
}

/// The voters of the applied membership, if their receipts count.
fn voters<R: Runtime>(replica: &Replica<R>) -> Option<Vec<ReplicaId>> {
    let [voters] = <[_; 1]>::try_from(replica.applied_position().voters).ok()?;
    let mut machines = Vec::new();
    for voter in &voters {
        let node = match *voter == replica.id() {
            true => replica.links.me().node,
            false => replica.links.node_of(replica.group(), *voter)?,
        };
        if *voter != replica.id() && !replica.links.reaches(node) {
            return None;
        }
        machines.push(replica.links.machine_of(node));
    }
    receipts::tolerates_any_machine(&machines).then(|| voters.into_iter().collect())
}

/// Whether it is about to write the entries that it has.
fn is_healthy<R: Runtime>(replica: &Replica<R>) -> bool {
    let state = replica.state();
    !(replica.is_broken()
        || replica.is_held_back()
        || state.reserve_only()
        || state.log_is_full()
        || state.log.stands_still(replica.group()))
}

/// Waits until the log reaches `index`. Returns its last entry, if that and the replica are of `term`.
async fn last_entry<R: Runtime>(replica: &Replica<R>, term: u64, index: u64) -> Option<LogId> {
    let log = GroupLog::new(replica.state().log.clone(), replica.group());
    let last = || log.last_id().filter(|it| it.index() >= index);
    let mut metrics = replica.metrics();
    let arrival = async { while last().is_none() && metrics.changed().await.is_ok() {} };
    R::Async::timeout(DEADLINE, arrival).await.ok()?;
    last().filter(|it| term_of(*it) == term && log.term() == term && is_healthy(replica))
}

/// Responds to [`RaftCall::Receipt`], and passes any other call to [`Replica::answer`].
pub async fn answer<R: Runtime>(replica: Replica<R>, call: RaftCall, payload: Bytes) -> Reply {
    let RaftCall::Receipt(entry) = call else {
        return crate::failover::answer(&replica, call, payload).await;
    };
    match last_entry(&replica, term_of(entry), entry.index()).await {
        Some(_) => Reply::Raft(RaftReply::Receipt),
        None => Reply::Refused(Refused::Overloaded),
    }
}

/// Makes this leader send its next entries to all followers at once. Call it before proposing those for [`collect`].
pub fn expect<R: Runtime>(replica: &Replica<R>) {
    let state = replica.state();
    *state.receipts_until.lock() = state.log.runtime().now().mono + WANTED_FOR;
}

/// Waits for entries that follow `after` in the log of the leader of `term`, and returns those that all voters have. They are
/// consecutive, and end before a split or a change of members.
pub async fn collect<R: Runtime>(
    replica: &Replica<R>,
    term: u64,
    after: u64,
) -> Option<Vec<(u64, LoggedCommand)>> {
    let last = last_entry(replica, term, after + 1).await?;
    // Any later membership is among the entries that are read.
    let (voters, applied) = (voters(replica)?, replica.state().applied_index());
    let followers = voters.iter().filter(|it| **it != replica.id());
    let mut calls: FuturesUnordered<_> = followers.map(|to| ask(replica, *to, last)).collect();
    let mut missing = receipts::needed(voters.len()) - 1;
    while missing > 0 {
        missing -= usize::from(calls.next().await?.is_some());
    }
    let log = GroupLog::new(replica.state().log.clone(), replica.group());
    let range = (after.max(applied) + 1).min(last.index())..last.index() + 1;
    let entries = log.read(range, READ_BYTES_MAX).await.ok()?;
    let command = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(command)
            if term_of(entry.log_id) == term
                && command.payload.is_empty()
                && matches!(command.split(), Ok(None)) =>
        {
            let logged = LoggedCommand::from_stored(&command.head).ok()?;
            Some((entry.log_id.index(), logged))
        }
        _ => None,
    };
    Some(entries.iter().map_while(command).collect())
}

async fn ask<R: Runtime>(replica: &Replica<R>, to: ReplicaId, entry: LogId) -> Option<()> {
    let (group, from) = (replica.group(), replica.id());
    let conn = replica.links.to(replica.links.node_of(group, to)?)?;
    let call = Call::Raft {
        ends: Ends { group, from, to },
        body: RaftCall::Receipt(entry),
    };
    let reply = R::Async::timeout(DEADLINE + replica.round_trip(), conn.call(call, vec![])).await;
    matches!(reply, Ok(Ok((Reply::Raft(RaftReply::Receipt), _)))).then_some(())
}

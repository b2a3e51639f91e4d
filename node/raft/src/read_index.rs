//! Confirms that a replica still leads before it serves a read.

use std::time::Duration;

use openraft::raft::linearizable_read::Linearizer;
use openraft::{EntryPayload, LinearizerOption};
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::Runtime;
use polyfs_region::inherited_reads::Unapplied;
use polyfs_schema::limits::RAFT_ELECTION_MIN;

use super::log::{GroupLog, READ_BYTES_MAX};
use super::replica::Replica;
use super::types::TypeConfig;

/// Waits until a quorum has confirmed this leader, at most `max_age` before the call, and all that was committed by then is
/// applied. `None` if it does not lead or no quorum answers.
///
/// Use this instead of openraft's linearizer, which alone is not safe with distant followers.
pub async fn read_index<R: Runtime>(replica: &Replica<R>, max_age: Duration) -> Option<()> {
    let raft = replica.raft();
    let index = confirm(replica, max_age).await?;
    index.await_ready(&raft).await.ok().map(drop)
}

/// The term in which a quorum confirms this leader after the call. Unlike [`read_index`], it needs no commit in that term.
pub async fn confirm_term<R: Runtime>(replica: &Replica<R>) -> Option<u64> {
    let index = confirm(replica, Duration::ZERO).await?;
    Some(index.read_log_id().committed_leader_id().term)
}

/// What the entries that a region's replica has yet to apply may change. `None` if they cannot be read now.
pub async fn unapplied_changes<R: Runtime>(replica: &Replica<R>) -> Option<Unapplied> {
    let log = GroupLog::new(replica.state().log.clone(), replica.group());
    let applied = replica.state().record().applied;
    let mut next = applied.map_or(0, |id| id.index() + 1);
    let (end, mut unapplied) = (log.last_id()?.index() + 1, Unapplied::default());
    while next < end {
        let entries = log.read(next..end, READ_BYTES_MAX).await.ok()?;
        entries.first().filter(|it| it.log_id.index() == next)?;
        next += entries.len() as u64;
        for entry in entries {
            let EntryPayload::Normal(command) = entry.payload else {
                continue;
            };
            match command.split().ok()? {
                Some(_) => unapplied.add(None),
                None => unapplied.add(Some(&command.decode("region command").ok()?)),
            }
        }
    }
    Some(unapplied)
}

async fn confirm<R: Runtime>(
    replica: &Replica<R>,
    max_age: Duration,
) -> Option<Linearizer<TypeConfig<R>>> {
    let (raft, confirmations) = (replica.raft(), &replica.confirmations);
    let read = confirmations.stamp(replica.state().log.runtime().now().mono);
    let timeout = RAFT_ELECTION_MIN + replica.round_trip() * 2 + replica.allowance().request() * 2;
    // A maximum age of zero makes openraft send the heartbeats that the quorum below waits for.
    let max_age = if confirmations.is_provisional(read) {
        Duration::ZERO
    } else {
        max_age
    };
    let how = LinearizerOption::new(Some(max_age), true).with_wait_timeout(timeout);
    let index = raft.get_read_linearizer(how).await.ok()?;
    if confirmations.is_provisional(read) {
        let term = index.read_log_id().committed_leader_id().term;
        let voters = || {
            let members = replica.metrics().borrow_watched().membership_config.clone();
            members.membership().get_joint_config().clone()
        };
        let quorum = confirmations.quorum(replica.id(), term, read, voters);
        R::Async::timeout(timeout, quorum).await.ok()?;
    }
    Some(index)
}

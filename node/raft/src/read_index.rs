//! Confirms that a replica still leads before it serves a read.

use std::time::Duration;

use openraft::LinearizerOption;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::Runtime;
use polyfs_schema::limits::RAFT_ELECTION_MIN;

use super::replica::Replica;

/// Waits until a quorum has confirmed this leader, at most `max_age` before the call, and all that was committed by then is
/// applied. `None` if it does not lead or no quorum answers.
///
/// Use this instead of openraft's linearizer, which alone is not safe with distant followers.
pub async fn read_index<R: Runtime>(replica: &Replica<R>, max_age: Duration) -> Option<()> {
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
    index.await_ready(&raft).await.ok().map(drop)
}

//! Serves reads at a data region's leader that waits for the first commit of its term.
//!
//! That commit needs a quorum with the whole log, which takes long if a voter is far behind, and never happens if its disk
//! is full. [`polyfs_region::inherited_reads`] has the rule.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_net::wire::Reply;
use polyfs_raft::read_index::{confirm_term, unapplied_changes};
use polyfs_region::inherited_reads::{self, Unapplied};
use polyfs_schema::limits::RAFT_ELECTION_MIN;
use polyfs_schema::request::Refusal;
use polyfs_schema::time::Instant;

use super::{Driver, PendingRequest, refuse_request};

/// A first commit usually takes less, and reading the unapplied entries would compete with it.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// The most pending reads. Further ones are refused, as by any replica that is not ready to lead.
const READS_MAX: usize = 256;

/// A leadership without a commit.
pub(super) struct FirstCommit {
    term: u64,
    pub(super) awaited_since: Instant,
    /// Each pending read holds a reference.
    reads: Arc<()>,
    /// Read once: the leader adds no entry that could be committed before it applies them all.
    unapplied: Option<Shared<BoxFuture<'static, Option<Arc<Unapplied>>>>>,
}

impl FirstCommit {
    /// The state of a replica that still waits in `term`.
    pub(super) fn follow(before: Option<Self>, term: u64, now: Instant) -> Self {
        before.filter(|it| it.term == term).unwrap_or(Self {
            term,
            awaited_since: now,
            reads: Arc::default(),
            unapplied: None,
        })
    }
}

/// Returns the request unless it is handled here.
pub(super) fn pass<R: Runtime>(
    driver: &mut Driver<R>,
    pending: PendingRequest,
) -> Option<PendingRequest> {
    let (now, session) = (driver.runtime.now().mono, pending.request.header.session);
    let is_due = |it: &FirstCommit| now.since(it.awaited_since) >= WAIT_MIN;
    let may_serve = driver.first_commit.as_ref().is_some_and(is_due)
        && inherited_reads::is_candidate(&pending.request.body)
        && driver.is_data_region()
        && !driver.replica.is_held_back()
        && !driver.gate.refuses(session)
        && (pending.rights.is_none() || driver.gate.allows_token_read(now, session));
    let Some(first) = driver
        .first_commit
        .as_mut()
        .filter(|it| may_serve && Arc::strong_count(&it.reads) <= READS_MAX)
    else {
        return Some(pending);
    };

    let (replica, runtime) = (driver.replica.clone(), driver.runtime.clone());
    // It may have been suspended.
    replica.wake(RAFT_ELECTION_MIN);
    first
        .unapplied
        .take_if(|it| matches!(it.peek(), Some(None)));
    let unapplied = first.unapplied.get_or_insert_with(|| {
        let replica = replica.clone();
        let read = async move { unapplied_changes(&replica).await.map(Arc::new) };
        read.boxed().shared()
    });
    let (unapplied, term, read) = (unapplied.clone(), first.term, Arc::clone(&first.reads));
    driver.runtime.spawn(async move {
        let unapplied = unapplied.await;
        let is_confirmed = confirm_term(&replica).await == Some(term);
        let Some(unapplied) = unapplied.filter(|_| is_confirmed) else {
            return refuse_request(pending.answer, Refusal::NotLeader { leader: None });
        };
        drop(runtime.blocking(Lane::Read, move || {
            let response = replica.state().read_intact(|state| {
                inherited_reads::respond(state, &unapplied, pending.rights, &pending.request)
            });
            drop(read);
            match response.flatten() {
                Some((answer, bytes)) => (pending.answer)(Reply::Answer(answer), bytes),
                None => refuse_request(pending.answer, Refusal::Busy),
            }
        }));
    });
    None
}

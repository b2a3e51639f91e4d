//! Whose turn it is to campaign: two who do at once may both fail, and then nobody leads until another timeout has passed.
//!
//! Owns for how long a replica that has promised its vote, or has just started, leaves the campaign to others. Followers of one leader
//! wait almost equally long, and nodes look at the clock in steps: two whose steps happen to coincide would often collide.
//! Among candidates this is courtesy: a promise binds nobody, as ever (Raft dissertation, 9.6). After a start it also keeps what the
//! process before has promised its leader (P2).

use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant as _};
use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::planted;

/// A candidate has asked for the vote itself by then, if it still lives: after a sync, and the round trips that are added to this.
const TURN: Duration = Duration::from_millis(200);

type Moment<R> = <<R as Runtime>::Async as AsyncRuntime>::Instant;

/// To whom a replica leaves the campaign.
pub(super) struct Turn<R: Runtime>(Mutex<Option<Given<R>>>);

struct Given<R: Runtime> {
    until: Moment<R>,
    /// Anybody, if none.
    to: Option<ReplicaId>,
}

impl<R: Runtime> Default for Turn<R> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<R: Runtime> Turn<R> {
    /// The replica promises its vote.
    pub(super) fn give(&self, to: ReplicaId, round_trip: Duration) {
        self.leave(TURN + round_trip * 3, Some(to));
    }

    /// Others go first for so long at least.
    pub(super) fn give_for(&self, span: Duration) {
        self.leave(span, None);
    }

    fn leave(&self, span: Duration, to: Option<ReplicaId>) {
        let (mut given, until) = (self.0.lock(), Moment::<R>::now() + span);
        if given.as_ref().is_none_or(|given| given.until <= until) {
            *given = Some(Given { until, to });
        }
    }

    /// Whether others go first.
    pub(super) fn is_anothers(&self) -> bool {
        let given = self.0.lock();
        let lasts = |given: &Given<R>| Moment::<R>::now() < given.until;
        given.as_ref().is_some_and(lasts) && !planted!("turns_ignored")
    }

    /// Whether `me`, who has asked already, gives up: of two whose questions have crossed the higher id goes on.
    pub(super) fn is_overtaken(&self, me: ReplicaId) -> bool {
        let to = self.0.lock().as_ref().and_then(|given| given.to);
        to > Some(me) && self.is_anothers() && !planted!("crossing_campaigns_go_on")
    }
}

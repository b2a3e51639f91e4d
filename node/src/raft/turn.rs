//! Whose turn it is to campaign: two who do at once may both fail, and then nobody leads until another timeout has passed.
//!
//! Owns for how long a replica that has promised its vote, or has just started, leaves the campaign to others. Followers of one leader
//! wait almost equally long, and nodes look at the clock in steps: two whose steps happen to coincide would often collide.
//! This is courtesy, nothing rests on it: a promise binds nobody, as ever (Raft dissertation, 9.6).

use polyfs_core::planted;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant as _};
use parking_lot::Mutex;

use crate::runtime::Runtime;

/// A candidate has asked for the vote itself by then, if it still lives: after two round trips and a sync.
const TURN: Duration = Duration::from_millis(200);

type Moment<R> = <<R as Runtime>::Async as AsyncRuntime>::Instant;

/// Until when a replica does not campaign.
pub(super) struct Turn<R: Runtime>(Mutex<Option<Moment<R>>>);

impl<R: Runtime> Default for Turn<R> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<R: Runtime> Turn<R> {
    /// The replica promises its vote.
    pub(super) fn give(&self) {
        self.give_for(TURN);
    }

    /// Others go first for so long at least.
    pub(super) fn give_for(&self, span: Duration) {
        let mut until = self.0.lock();
        *until = (*until).max(Some(Moment::<R>::now() + span));
    }

    /// Whether others go first.
    pub(super) fn is_anothers(&self) -> bool {
        let until = *self.0.lock();
        until.is_some_and(|until| Moment::<R>::now() < until) && !planted!("turns_ignored")
    }
}

//! What the disk has done to this node, as it is noticed.
//!
//! Owns the reports: replicas whose bytes are damaged, and what ends the node as a whole (P10). Whoever meets damage
//! reports it here and fails; what follows is the node's. Deliberately decides nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_net::notify::Bell;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::time::Instant;
use polyfs_store::disk::DiskError;
use polyfs_store::state::StoreError;
use polyfs_store::wal::LogError;
use thiserror::Error;

/// Why a node ends by itself: it answers nothing more, and its process has to exit.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NodeEnd {
    /// A failed write or sync: nobody knows what is stored (P10).
    #[error("the disk failed: {0}. Check the disk; the next start verifies the stored data")]
    Poisoned(String),
    /// What belongs to no single replica is damaged.
    #[error(
        "stored data is damaged: {0}; keep the directory, and restart with an empty one to rebuild from the other nodes, or restore a backup if there are none"
    )]
    Corrupt(String),
    /// The group's only voter is damaged: nobody else can serve.
    #[error(
        "stored data of {group} is damaged: {what}. This node is the group's only voter; keep the directory, and restore it from a backup or use polyfs salvage"
    )]
    OnlyVoter {
        /// The group.
        group: GroupId,
        /// What is damaged.
        what: String,
    },
}

/// Where damage is reported. Cheap to clone.
#[derive(Clone, Default)]
pub struct Health {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    state: Mutex<State>,
    news: Bell,
    over: Bell,
}

/// Why a group's replica is to go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Whose.
    pub group: GroupId,
    /// What was found.
    pub what: String,
    /// Which replica a leader found wanting; none for damage that was met here.
    pub told_of: Option<ReplicaId>,
}

#[derive(Default)]
struct State {
    damage: BTreeMap<(GroupId, Option<ReplicaId>), String>,
    /// What was met by nobody who needs these very bytes from this replica.
    flaws: BTreeMap<GroupId, String>,
    diverged: BTreeMap<(GroupId, Option<ReplicaId>), String>,
    leader_refused: Option<Instant>,
    end: Option<NodeEnd>,
    silent: bool,
}

/// Whether it concerns the replica that has met it, and no other.
fn is_damage(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Corrupt { .. } | StoreError::CorruptExtent(_) | StoreError::ExtentGone(_)
    )
}

impl Health {
    /// Bytes of a group's replica here are not what was written.
    pub fn corrupt(&self, group: GroupId, what: &str) {
        self.damaged((group, None), what.to_owned());
    }

    /// A group's leader knows that a replica here has acknowledged an entry that it does not have.
    pub(crate) fn promise_broken(&self, group: GroupId, replica: ReplicaId, index: u64) {
        let what = format!("the log: acknowledged entry {index} is missing");
        self.damaged((group, Some(replica)), what);
    }

    /// A replica has diverged from its group and is to be set aside; `None` means the group's current replica.
    pub fn diverged(&self, group: GroupId, replica: Option<ReplicaId>, reason: String) {
        self.inner
            .state
            .lock()
            .diverged
            .insert((group, replica), reason);
        self.inner.news.ring();
    }

    pub fn take_diverged(&self) -> BTreeMap<(GroupId, Option<ReplicaId>), String> {
        std::mem::take(&mut self.inner.state.lock().diverged)
    }

    /// A replica has refused a leader whose log conflicts with its own.
    pub(crate) fn leader_refused(&self, now: Instant) {
        self.inner.state.lock().leader_refused = Some(now);
    }

    pub fn last_leader_refusal(&self) -> Option<Instant> {
        self.inner.state.lock().leader_refused
    }

    /// A replica is to be retired.
    pub fn damaged(&self, who: (GroupId, Option<ReplicaId>), what: String) {
        let mut state = self.inner.state.lock();
        state.damage.entry(who).or_insert(what);
        drop(state);
        self.inner.news.ring();
    }

    /// The node ends; the first reason stands.
    pub fn end(&self, why: NodeEnd) {
        let mut state = self.inner.state.lock();
        if state.end.is_none() {
            tracing::warn!(%why, "node is stopping");
            state.end = Some(why);
        }
        drop(state);
        self.inner.news.ring();
    }

    /// The node that ends answers nothing any more, and has written what it could.
    pub fn silent(&self) {
        self.inner.state.lock().silent = true;
        self.inner.over.ring();
    }

    /// Files a failure of state or data files, met on behalf of a group.
    pub fn store_failed(&self, group: GroupId, error: &StoreError) {
        match is_damage(error) {
            true => self.corrupt(group, &error.to_string()),
            false => self.node_failed(error),
        }
    }

    /// Files a failure to read a snapshot. Its group lacks a copy already, and may need this one's vote.
    pub(crate) fn source_failed(&self, group: GroupId, error: &StoreError) {
        if !is_damage(error) {
            return self.node_failed(error);
        }
        self.inner
            .state
            .lock()
            .flaws
            .insert(group, error.to_string());
        self.inner.news.ring();
    }

    pub fn take_flaws(&self) -> BTreeMap<GroupId, String> {
        std::mem::take(&mut self.inner.state.lock().flaws)
    }

    /// Files a failure of state or data files that concerns the node.
    pub fn node_failed(&self, error: &StoreError) {
        match error {
            StoreError::CorruptDatabase(what) => {
                self.end(NodeEnd::Corrupt(format!("the state database: {what}")));
            }
            StoreError::Corrupt { .. }
            | StoreError::CorruptExtent(_)
            | StoreError::ExtentGone(_)
            | StoreError::CorruptRecord(_) => self.end(NodeEnd::Corrupt(error.to_string())),
            StoreError::Poisoned(why) => self.end(NodeEnd::Poisoned(why.clone())),
            StoreError::Disk(DiskError::Full) => {}
            StoreError::Disk(error) => self.end(NodeEnd::Poisoned(error.to_string())),
            StoreError::CheckpointAheadOfLog { .. }
            | StoreError::BatchFailed
            | StoreError::DataShort
            | StoreError::Database(_)
            | StoreError::Decode(_) => {}
        }
    }

    /// Files a failure of the log, met on behalf of a group.
    pub fn log_failed(&self, group: GroupId, error: &LogError) {
        match error {
            LogError::Damaged { .. } => self.corrupt(group, &format!("the log: {error}")),
            // A replica that can't read its log has ended, and would hold up the log for all the others.
            LogError::Disk(_) => self.end(NodeEnd::Poisoned(format!("the log: {error}"))),
            LogError::Poisoned
            | LogError::Full
            | LogError::TooLarge { .. }
            | LogError::NotFound { .. }
            | LogError::BootBehind { .. }
            | LogError::Corrupt
            | LogError::Newer { .. }
            | LogError::Config(_) => {}
        }
    }

    /// Why the node ends, if it does.
    #[must_use]
    pub fn ended(&self) -> Option<NodeEnd> {
        self.inner.state.lock().end.clone()
    }

    pub fn take_damage(&self) -> Vec<Damage> {
        let damage = std::mem::take(&mut self.inner.state.lock().damage);
        // What a leader says first: it knows better than what is left here.
        let reports = damage.into_iter().rev();
        reports
            .map(|((group, told_of), what)| Damage {
                group,
                what,
                told_of,
            })
            .collect()
    }

    /// What was met of a group whose replica did not open, which is told no more.
    pub fn take_damage_of(&self, group: GroupId) -> Option<String> {
        self.inner.state.lock().damage.remove(&(group, None))
    }

    /// Waits for reports; for one task.
    pub async fn news(&self) {
        self.inner.news.rung().await;
    }

    /// Waits until the node has ended and its process may exit; for one task.
    pub async fn over(&self) -> NodeEnd {
        loop {
            let end = {
                let state = self.inner.state.lock();
                state.end.clone().filter(|_| state.silent)
            };
            if let Some(end) = end {
                return end;
            }
            self.inner.over.rung().await;
        }
    }
}

//! A region's leader: admits requests, serves queries, grants and recalls leases, coordinates transactions and reclaims space.
//!
//! It holds all of a region's state that is *not* replicated. It is created when this replica becomes leader, and dropped when
//! that ends. It knows neither the network nor Raft: it requests proposals and read indexes, and its driver reports their results.
//!
//! Each layer imports only those below it, and reports upwards through return values or the output queue.
//!
//! | layer | responsibility |
//! |---|---|
//! | `events`, `reclaim` | inputs, timers and background work |
//! | `restricted`, `admission`, `participant` | checking and routing a request |
//! | `early_replies` | responses before the commit |
//! | `completion`, `queries`, `intents`, `replies`, `operations` | a request from its start to its response |
//! | `parts` | holds the components of the next layer |
//! | `coordinator`, `blocked`, `eras`, `unseal`, `directories`, `delegations`, `absences`, `quota`, `uncommitted` | the state of requests that wait |
//! | `prefetch`, `snapshot_reads`, `feed`, `followers`, `copy`, `view_grants`, `commits` | special requests; the views and hints in a response |
//! | `leases` | content leases, takeovers and failover |
//! | `changes`, `views`, `sessions` | proposals that wait for view recalls; the holders of views; renewal numbers |
//! | `env`, `pending`, `transaction`, `port` | time, settings, outstanding jobs and output |

mod absences;
mod admission;
mod blocked;
mod changes;
mod closes;
mod commits;
mod completion;
mod coordinator;
mod copy;
mod delegations;
mod deletions;
mod directories;
mod early_replies;
mod env;
mod eras;
mod events;
mod feed;
mod followers;
mod intents;
mod leases;
mod lock_waiters;
mod operations;
mod participant;
mod parts;
mod pending;
pub mod port;
mod prefetch;
mod queries;
mod quota;
mod reclaim;
mod replies;
mod restricted;
mod sessions;
mod snapshot_reads;
mod spanning;
mod steady_clock;
#[cfg(test)]
mod tests;
mod transaction;
mod uncommitted;
mod unseal;
mod view_grants;
mod views;

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::command::CommandBody;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::request::{DataQuery, LogPosition, MetaOp};
use polyfs_schema::session_ends::SessionSet;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::volume::QuotaSource;

pub use self::env::Config;
use self::env::Env;
use self::leases::context::LeaseParts;
use self::parts::Parts;
use self::pending::Job;
use self::port::{AbsentSessions, Input, Output, Token};
use self::reclaim::Reclaim;
use self::uncommitted::Uncommitted;
use crate::{lazy_ends, record};

/// The leader of one region. After each input the driver drains the outputs and rearms its timer.
#[derive(Debug)]
pub struct Leader {
    reclaim: Reclaim,
    parts: Parts,
    leases: LeaseParts,
    env: Env,
}

impl Leader {
    /// Creates a leader. `state` is the replica's, and includes every entry that was committed before this term.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn new(config: Config, seed: u64, now: Now, state: &dyn KvRead) -> Result<Self, KvError> {
        let descriptor = record::descriptor(state)?;
        let mut env = Env::new(config, descriptor, record::level(state)?, seed, now);
        let leases = LeaseParts::new(&env, state)?;
        let mut parts = Parts {
            uncommitted: Uncommitted::new(state)?,
            ..Parts::default()
        };
        parts.coordinator.recover(&mut env, state)?;
        Ok(Self {
            reclaim: Reclaim::new(now.mono),
            parts,
            leases,
            env,
        })
    }

    /// Sets the longest round trip to another replica, which extends the life of the transactions coordinated here.
    pub fn set_round_trip(&mut self, round_trip: Duration) {
        self.env.round_trip = round_trip;
    }

    /// Reports the Raft term and index of the last entry in the state that the next inputs see.
    pub const fn set_applied(&mut self, term: u64, index: u64) {
        self.env.position = Some(LogPosition {
            group: self.env.config.group,
            epoch: self.env.descriptor.epoch,
            term,
            index,
        });
    }

    /// Reports the cluster's feature level. The leader's level never falls.
    pub fn set_level(&mut self, level: Level) {
        self.env.level = self.env.level.max(level);
    }

    /// The feature level that the driver must log with each proposed command.
    #[must_use]
    pub const fn level(&self) -> Level {
        self.env.level
    }

    /// Reports whether the region is out of disk space, which ends its directory leases.
    pub const fn set_disk_full(&mut self, is_full: bool) {
        self.env.is_disk_full = is_full;
    }

    /// Reports whether the driver can collect receipts sooner than the commit. It must also call [`Self::set_applied`].
    pub const fn set_receipts(&mut self, has_receipts: bool) {
        self.parts.uncommitted.has_receipts = has_receipts;
    }

    /// Reports the last index of each earlier Raft term that the committed log is known to have.
    pub fn set_term_ends(&mut self, ends: Vec<(u64, u64)>) {
        self.parts.uncommitted.term_ends = ends;
    }

    /// Reports whether the region has used up its budget for inline files. Mounts then write larger files to chunks.
    pub const fn set_inline_full(&mut self, is_full: bool) {
        self.env.is_inline_full = is_full;
    }

    /// Enforces the quotas that `source` reports.
    pub fn set_quotas(&mut self, source: Arc<dyn QuotaSource>) {
        self.parts.quota.set_source(source);
    }

    /// Makes requests wait for the end of the sessions that `source` reports as absent, and demands those ends from it.
    pub fn set_absent_sessions(&mut self, source: Arc<dyn AbsentSessions>) {
        self.env.absent = Some(source);
    }

    /// Handles one input. `state` is the replica's applied state.
    ///
    /// # Errors
    /// If the state cannot be read. The replica must then stop.
    pub fn handle_input(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        input: Input,
    ) -> Result<(), KvError> {
        self.env.now = now;
        self.parts.uncommitted.advance(&mut self.env);
        if let Input::Request { request, .. } | Input::TokenRequest { request, .. } = &input {
            self.env.compare_clocks(state, &request.header)?;
        }
        let mut cx = self.leases.context(&mut self.env, state);
        events::handle(&mut self.reclaim, &mut self.parts, &mut cx, input)
    }

    /// Whether the region has been split since this leader was created. The driver checks before every input, and if so replaces
    /// the leader: all parts start as after an election, and apply refuses this leader's proposals (P5).
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn is_outlived(&self, state: &dyn KvRead) -> Result<bool, KvError> {
        Ok(record::descriptor(state)?.epoch != self.env.descriptor.epoch)
    }

    /// The sessions that may hold leases here, for which the next leader will wait.
    pub fn admitted_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.leases.admitted_sessions()
    }

    /// Proposes to record those of the ended sessions that the region has missed (P18).
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn record_ends(&mut self, state: &dyn KvRead, ended: &SessionSet) -> Result<(), KvError> {
        /// Bounds the entry. The next end brings the rest.
        const RANGES_MAX: usize = 1024;
        let mut missed = lazy_ends::unrecorded(state, ended)?.ranges().to_vec();
        missed.truncate(RANGES_MAX);
        if !missed.is_empty() {
            let op = MetaOp::EndSessions(SessionSet::of_ranges(missed));
            self.env.propose_own(Job::Unawaited, CommandBody::Meta(op));
        }
        Ok(())
    }

    /// The sessions whose reassertions it still waits for.
    pub fn awaited_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.leases.awaited_sessions()
    }

    /// The eras that each [`Output::DeleteChunks`] of the latest tick must carry to the data regions.
    #[must_use]
    pub fn deletion_eras(&self) -> &[VolumeEra] {
        self.reclaim.deletion_eras()
    }

    /// The next action for the driver.
    pub fn poll_output(&mut self) -> Option<Output> {
        let output = self.env.poll_output()?;
        if let Output::Propose { token, command, .. } = &output {
            self.parts
                .uncommitted
                .on_proposed(&self.env, *token, command);
        }
        Some(output)
    }

    /// The index after which the driver must collect receipts for the log's entries. [`Input::Replicated`] must follow.
    pub fn poll_receipts(&mut self) -> Option<u64> {
        self.parts.uncommitted.poll_receipts(&self.env)
    }

    /// The next read that a copy or an unseal needs from any data region. [`Input::SourceRead`] must follow.
    pub fn poll_source_read(&mut self) -> Option<(Token, DataQuery)> {
        self.env.poll_source_read()
    }

    /// When the next `Tick` is due, and why.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let Self { parts, leases, .. } = self;
        [
            (leases.lease_timeout(), "a recalled lease runs out"),
            (parts.coordinator.timeout(), "a transaction tries again"),
            (Some(self.reclaim.timeout()), "garbage and orphans"),
            (leases.view_timeout(), "a recalled view runs out"),
            (
                parts.delegations.timeout(),
                "recalled locks are asked for again",
            ),
            (parts.followers.timeout(), "mounts may have news"),
            (parts.eras.timeout(), "an era is to be raised"),
        ]
        .into_iter()
        .filter_map(|(at, reason)| Some((at?, reason)))
        .min()
    }
}

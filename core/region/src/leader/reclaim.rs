//! The background work of a metadata region's leader: deletes garbage chunks, and asks clients whether they still have
//! unlinked files open (P9). It also starts the periodic reviews of the other components.
//!
//! This module sets the pace. The lists of garbage and orphans are replicated.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::command::CommandBody;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{ChunkName, MetaOp, Space};
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::time::Instant;
use polyfs_schema::txn::TxnReply;

use super::deletions::Deletions;
use super::env::Env;
use super::leases::context::LeaseContext;
use super::parts::Parts;
use super::pending::Job;
use super::port::Output;
use super::quota::QuotaGate;
use super::steady_clock::SteadyClock;
use super::{directories, feed, intents, transaction};
use crate::{garbage, intent, orphan, session};

/// The time between steps.
const INTERVAL: Duration = Duration::from_millis(500);
/// Deleted chunks are reported this long before the next step at the latest, so that it does not delete them again.
const REPORT_AHEAD: Duration = Duration::from_millis(250);
const ORPHANS_PER_STEP: usize = 1024;
const INTENTS_PER_STEP: usize = 256;

#[derive(Debug)]
pub(super) struct Reclaim {
    next_step: Instant,
    deletions: Deletions,
    /// The batches of deleted chunks that are still to leave the garbage list.
    deleted: Vec<Vec<ChunkName>>,
    /// The eras that the latest deletions carry.
    eras: Vec<VolumeEra>,
    /// The last orphan that was checked. Files that stay open for long must not hold up the others.
    orphan_cursor: Option<Ino>,
    clock: SteadyClock,
}

impl Reclaim {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            next_step: now + INTERVAL,
            deletions: Deletions::default(),
            deleted: Vec::new(),
            eras: Vec::new(),
            orphan_cursor: None,
            clock: SteadyClock::default(),
        }
    }

    pub(super) fn timeout(&self) -> Instant {
        match self.deleted.is_empty() {
            true => self.next_step,
            false => self.next_step - REPORT_AHEAD,
        }
    }

    pub(super) fn deletion_eras(&self) -> &[VolumeEra] {
        &self.eras
    }

    /// Runs a step if one is due.
    pub(super) fn tick(
        &mut self,
        parts: &mut Parts,
        cx: &mut LeaseContext<'_>,
    ) -> Result<(), KvError> {
        if cx.env.now.mono < self.next_step {
            return Ok(());
        }
        self.report_deleted(cx.env);
        self.next_step = cx.env.now.mono + INTERVAL;
        if cx.env.descriptor.space != Space::Meta {
            return Ok(());
        }
        self.delete_garbage(cx.env, cx.state)?;
        parts.directories.review(cx, &parts.quota)?;
        let is_clock_steady = self.clock.observe(cx.env.now);
        feed::review(cx, is_clock_steady)?;
        parts.coordinator.recover(cx.env, cx.state)?;
        resolve_old_intents(parts, cx)?;
        self.check_orphans(cx.env, cx.state, &parts.quota)
    }

    fn delete_garbage(&mut self, env: &mut Env, state: &dyn KvRead) -> Result<(), KvError> {
        let batches = self.deletions.step(state)?;
        if !batches.is_empty() {
            self.eras = garbage::eras(state, &batches.concat())?;
        }
        for chunks in batches {
            let token = env.start_job(Job::Reclaim {
                chunks: chunks.clone(),
            });
            env.emit(Output::DeleteChunks { token, chunks });
        }
        Ok(())
    }

    /// The data regions have responded. A full step is followed by the next at once.
    pub(super) fn on_deleted(
        &mut self,
        env: &mut Env,
        chunks: Vec<ChunkName>,
        answer: Option<TxnReply>,
    ) {
        let has_succeeded = answer == Some(TxnReply::Finished);
        if self.deletions.finish(&chunks, has_succeeded) {
            self.next_step = env.now.mono;
        }
        if has_succeeded {
            self.deleted.push(chunks);
        }
    }

    /// Removes the deleted chunks from the garbage list, together with another proposal if one comes in time. Alone, the entry
    /// would start a log batch that the next commit waits behind. Their space is free already.
    pub(super) fn report_deleted(&mut self, env: &mut Env) {
        if self.deleted.is_empty() || env.now.mono < self.timeout() && !env.is_proposing() {
            return;
        }
        for chunks in self.deleted.drain(..) {
            let body = CommandBody::Meta(MetaOp::Reclaimed { chunks });
            env.propose_own(Job::Unawaited, body);
        }
    }

    fn check_orphans(
        &mut self,
        env: &mut Env,
        state: &dyn KvRead,
        quota: &QuotaGate,
    ) -> Result<(), KvError> {
        let mut by_session: SortedMap<SessionId, Vec<Ino>> = SortedMap::new();
        let orphans = orphan::list_after(state, self.orphan_cursor, ORPHANS_PER_STEP)?;
        let is_last_page = orphans.len() < ORPHANS_PER_STEP;
        self.orphan_cursor = orphans
            .last()
            .map(|(ino, _)| *ino)
            .filter(|_| !is_last_page);
        for (ino, sessions) in orphans {
            for session in sessions {
                by_session.entry(session).or_default().push(ino);
            }
        }
        for (session, inos) in by_session {
            // An absent mount keeps a limited number of its own volume's files, while there is space for them (P21).
            let volume = session::volume(state, session)?;
            let is_full = |it| directories::has_space(env, quota, it) == Some(false);
            if volume.is_none_or(is_full) || inos.len() == ORPHANS_PER_STEP {
                env.demand_all(&[session]);
            }
            env.emit(Output::AskOpen { session, inos });
        }
        Ok(())
    }
}

/// A prepare that arrives after the end of its transaction leaves intents that no request may ever meet (P7).
fn resolve_old_intents(parts: &mut Parts, cx: &mut LeaseContext<'_>) -> Result<(), KvError> {
    for txn in intent::older_than(cx.state, cx.env.now.wall, INTENTS_PER_STEP)? {
        if transaction::is_old(cx.env.now, &txn) && !parts.coordinator.is_running(txn) {
            intents::ensure_resolving(parts, cx, txn)?;
        }
    }
    Ok(())
}

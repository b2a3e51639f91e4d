//! What the leader of a region does besides ordering entries: admits requests, answers queries, gives and recalls
//! leases, coordinates transactions, reclaims.
//!
//! Owns everything about a region that is *not* replicated and dies with a leadership. It is made when this replica
//! becomes leader and dropped when it ceases to be. Deliberately knows no network and no consensus: it asks for
//! proposals and read indexes and is told how they ended.
//!
//! ```text
//!  Request ──admit──┬─ query ──ReadIndex──► state ──► Answer            (queries)
//!                   ├─ operation ─others forget─Propose─► Applied ─► Answer (operations, changes)
//!                   │                        └─ Distributed ─► coordinate
//!                   └─ lease ─► lease table ─► Recall, turns            (leases)
//!  Tick ─► takeovers, abandoned transactions, garbage, orphans          (reclaim)
//! ```

mod changes;
mod coordinate;
mod copy;
mod delegations;
mod directories;
mod eras;
mod feed;
mod inherit;
mod lease;
mod leases;
mod operations;
mod pending;
pub mod port;
mod prefetch;
mod queries;
mod quota;
mod reclaim;
mod restricted;
mod show;
mod snapshot_reads;
mod spanning;
#[cfg(test)]
mod tests;
mod transaction;
mod unseal;
mod views;
mod waiters;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::command::{Applied, Command, CommandBody, Descriptor};
use polyfs_schema::ids::{GroupId, Renewal, SessionId};
use polyfs_schema::key::{self, Kind};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::place::Places;
use polyfs_schema::planted;
use polyfs_schema::request::{
    Answer, Assertion, DataOp, DataQuery, Leadership, LogPosition, Refusal, Request, RequestBody,
    SlotUse,
};
use polyfs_schema::split::Split;
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::txn::{TxnId, TxnRequest};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use crate::fences;
use crate::split;
use pending::Restricted;
use port::{Asker, Input, Output, Token};
use transaction::{Stage, Txn};

/// What a leader is told once.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Its region.
    pub group: GroupId,
    /// The term it leads in: higher than that of any leader of its group and epoch before it.
    pub term: u64,
    /// For so long before it began no earlier leader was confirmed by a majority; zero when that is not known.
    pub vacancy: Duration,
    /// Requests it takes on at a time; more are refused as unavailable.
    pub requests_max: usize,
}

/// What an outstanding token is for.
#[derive(Debug)]
enum Job {
    /// A query waits for its read index.
    Query(pending::Query),
    /// An operation waits to be applied.
    Operation(pending::Operation),
    /// An operation lacks its lease here; whether this is the place to say so waits for a read index.
    Unleased(pending::Operation),
    /// A token's request for a missing inode waits for a read index.
    Authorize(Restricted),
    /// A token's request waits for confirmation of its fence, or that its file borrows a chunk.
    VerifyFence(Restricted, polyfs_schema::ids::Fence),
    /// A copy waits for the bytes of its source.
    Copy(Asker, Request),
    /// A sealed block is being read, and then logged as pages.
    Unseal(
        polyfs_schema::request::ChunkName,
        polyfs_schema::erasure::AttemptId,
    ),
    /// A lease frame waits for its read index.
    Renew {
        asker: Asker,
        session: SessionId,
        assertion: Option<Assertion>,
    },
    /// The outcome of a foreign transaction was asked for.
    Resolve { txn: TxnId },
    /// A foreign transaction's intents are being taken away.
    FinishHere { txn: TxnId },
    /// A step of a transaction this region coordinates.
    Coordinate { txn: TxnId, stage: Stage },
    /// A session is being admitted to leases.
    Admit { session: SessionId },
    /// A dead holder is being shut out.
    Takeover {
        ino: polyfs_schema::place::Ino,
        dead: SessionId,
    },
    /// Whoever held leases of an inode before this leadership is being shut out.
    Settle { ino: polyfs_schema::place::Ino },
    /// Garbage is being deleted in the data regions, then struck off here.
    Reclaim {
        chunks: Vec<polyfs_schema::request::ChunkName>,
    },
    /// A session that is over is being ended here.
    End { session: SessionId },
    /// A volume's era is being raised.
    RaiseEra(polyfs_schema::ids::VolumeId),
    /// Nobody waits for it.
    Unawaited,
}

/// The leader of one region.
#[derive(Debug)]
pub struct Leader {
    config: Config,
    /// What the region holds and under which epoch: a leader does not outlive that.
    descriptor: Descriptor,
    random: SplitMix64,
    next_token: u64,
    jobs: BTreeMap<Token, Job>,
    outputs: VecDeque<Output>,
    source_reads: VecDeque<(Token, DataQuery)>,
    /// The highest renewal number heard of each session, and the one before it: numbers may jump.
    renewals: BTreeMap<SessionId, (Renewal, Renewal)>,
    /// Sessions that are over by the master's word: they get and keep nothing any more.
    ending: BTreeSet<SessionId>,
    leases: leases::Leases,
    views: views::ViewTable,
    changes: pending::Changes,
    locks: pending::AwaitedLocks,
    directories: directories::Directories,
    /// Transactions this region coordinates.
    txns: BTreeMap<TxnId, Txn>,
    /// Requests that met an intent, by the transaction in the way.
    blocked: BTreeMap<TxnId, Vec<Token>>,
    reclaim: reclaim::Reclaim,
    writers: feed::Writers,
    quota: quota::QuotaGate,
    eras: eras::EraGate,
    unseals: unseal::UnsealGate,
    /// The last applied entry, if the driver reports it.
    position: Option<LogPosition>,
    /// The longest round trip to another replica.
    round_trip: Duration,
    level: Level,
}

impl Leader {
    /// A new leader; `state` is the replica's, with everything applied that was committed before this leadership.
    ///
    /// # Errors
    /// When the state can't be read.
    pub fn new(config: Config, seed: u64, now: Now, state: &dyn KvRead) -> Result<Self, KvError> {
        let descriptor = read_descriptor(state)?;
        let term = Leadership::before(descriptor.epoch).saturating_add(config.term);
        let config = Config { term, ..config };
        let mut leader = Self {
            config,
            descriptor,
            random: SplitMix64::seed_from_u64(seed | 1),
            next_token: 0,
            jobs: BTreeMap::new(),
            outputs: VecDeque::new(),
            source_reads: VecDeque::new(),
            renewals: BTreeMap::new(),
            ending: BTreeSet::new(),
            leases: leases::Leases::new(
                now.mono,
                config.term,
                config.vacancy,
                read_admitted(state)?,
                fences::sure_from(state)?,
            ),
            views: views::ViewTable::new(now.mono, config.term),
            changes: pending::Changes::default(),
            locks: pending::AwaitedLocks::default(),
            directories: directories::Directories::default(),
            txns: BTreeMap::new(),
            blocked: BTreeMap::new(),
            reclaim: reclaim::Reclaim::new(now.mono),
            writers: feed::Writers::new(state)?,
            quota: quota::QuotaGate::default(),
            eras: eras::EraGate::default(),
            unseals: unseal::UnsealGate::default(),
            position: None,
            round_trip: Duration::ZERO,
            level: crate::level(state)?,
        };
        leader.resume_transactions(now, state)?;
        Ok(leader)
    }

    /// Sets the longest round trip to another replica, which extends the life of the transactions coordinated here.
    pub fn set_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
    }

    /// Reports the Raft term and index of the last entry in the state that the next inputs see.
    pub const fn set_applied(&mut self, term: u64, index: u64) {
        self.position = Some(LogPosition {
            group: self.config.group,
            epoch: self.descriptor.epoch,
            term,
            index,
        });
    }

    /// Reports the cluster's feature level. The leader's level never falls.
    pub fn set_level(&mut self, level: Level) {
        self.level = self.level.max(level);
    }

    /// The feature level that the driver must log with each proposed command.
    #[must_use]
    pub const fn level(&self) -> Level {
        self.level
    }

    /// Reports whether the region is out of disk space, which ends its directory leases.
    pub const fn set_disk_full(&mut self, is_full: bool) {
        self.directories.is_disk_full = is_full;
    }

    /// Enforces the quotas that `source` reports.
    pub fn set_quotas(&mut self, source: alloc::sync::Arc<dyn polyfs_schema::volume::QuotaSource>) {
        self.quota.source = Some(source);
    }

    /// Takes one input; `state` is the replica's applied state. Outputs are to be drained afterwards.
    ///
    /// # Errors
    /// When the state can't be read: the replica must stop.
    pub fn handle_input(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        input: Input,
    ) -> Result<(), KvError> {
        self.happen(now, state, input)?;
        self.recall_after_grants();
        Ok(())
    }

    fn happen(&mut self, now: Now, state: &dyn KvRead, input: Input) -> Result<(), KvError> {
        match input {
            Input::Request {
                asker,
                request,
                payload,
            } => self.admit(now, state, asker, request, payload),
            Input::TokenRequest {
                asker,
                rights,
                request,
                payload,
            } => {
                let request = Restricted {
                    asker,
                    rights,
                    request,
                    payload,
                };
                request.authorize(self, now, state, false)
            }
            Input::Applied { token, applied } => self.applied(now, state, token, applied),
            Input::Unknown { token } => {
                self.unknown(now.mono, token);
                Ok(())
            }
            Input::ReadReady { token } => self.read_ready(now, state, token),
            Input::ReadFailed { token } => {
                self.read_failed(token);
                Ok(())
            }
            Input::SourceRead { token, bytes } if unseal::awaits(self, token) => {
                unseal::on_block_read(self, now, token, bytes);
                Ok(())
            }
            Input::SourceRead { token, bytes } => {
                copy::on_source_read(self, now, state, token, bytes)
            }
            Input::TxnAnswer { token, answer } => self.txn_answer(now, state, token, answer),
            Input::QueryAnswer { token, answer } => {
                if let Some((read, fence)) = Restricted::awaiting(self, token) {
                    return read.verify_fence(self, now, state, fence, answer);
                }
                self.ancestor_answer(now, token, answer);
                Ok(())
            }
            Input::Renew {
                asker,
                session,
                renewal,
                assertion,
            } => {
                self.heard(session, renewal);
                self.read_index(Job::Renew {
                    asker,
                    session,
                    assertion,
                });
                Ok(())
            }
            Input::SessionOver { session } => {
                self.session_over(now, session);
                Ok(())
            }
            Input::Tick => self.tick(now, state),
        }
    }

    /// Whether the region has been split since this leader began. Its driver asks before every input, and then drops it
    /// for a new one: all pieces begin as after an election, and what this one has proposed is refused (P5).
    ///
    /// # Errors
    /// When the state can't be read.
    pub fn is_outlived(&self, state: &dyn KvRead) -> Result<bool, KvError> {
        Ok(read_descriptor(state)?.epoch != self.descriptor.epoch)
    }

    /// The next thing to do, until none is left.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The next read that a copy or an unseal needs from any data region. [`Input::SourceRead`] must follow.
    pub fn poll_source_read(&mut self) -> Option<(Token, DataQuery)> {
        self.source_reads.pop_front()
    }

    /// When to tick, and why.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let leases = self
            .leases
            .timeout()
            .map(|at| (at, "a recalled lease runs out"));
        let txns = self
            .txns_timeout()
            .map(|at| (at, "a transaction tries again"));
        let reclaim = Some((self.reclaim.timeout(), "garbage and orphans"));
        let views = self
            .changes_timeout()
            .map(|at| (at, "a recalled view runs out"));
        let locks = self
            .locks_timeout()
            .map(|at| (at, "recalled locks are asked for again"));
        let eras = self.eras.timeout().map(|at| (at, "an era is to be raised"));
        [leases, txns, reclaim, views, locks, eras]
            .into_iter()
            .flatten()
            .min()
    }

    /// Whether a request may go on at all; work saved, since apply checks again (P5).
    fn admit(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        asker: Asker,
        request: Request,
        payload: Bytes,
    ) -> Result<(), KvError> {
        let header = &request.header;
        self.views.note_request(header.session, now.mono);
        let current = self.descriptor.epoch;
        if header.group != self.config.group {
            self.refuse(asker, Refusal::NoRegion);
            return Ok(());
        }
        if header.epoch != current && !planted!("epoch_unchecked") {
            let refusal = self.other_epoch(state, header)?;
            self.refuse(asker, refusal);
            return Ok(());
        }
        if self.ending.contains(&header.session) {
            self.refuse(asker, Refusal::SessionEnded);
            return Ok(());
        }
        self.heard(header.session, header.renewal);
        let heard = self.renewals.get(&header.session);
        if heard.is_some_and(|(_, last_but_one)| header.renewal < *last_but_one) {
            self.refuse(asker, Refusal::Renewal);
            return Ok(());
        }
        if self.jobs.len() >= self.config.requests_max && !request.body.gives_back() {
            self.refuse(
                asker,
                Refusal::Unavailable("too many requests at once".into()),
            );
            return Ok(());
        }
        let Some(request) = eras::admit(self, now, state, asker, request, &payload)? else {
            return Ok(());
        };
        match request.body {
            RequestBody::InEra(..) => unreachable!("the stamp was removed above"),
            // A client ignores a deposed leader's leases, and would ask it again forever.
            RequestBody::AtSnapshot(_, ref body) if matches!(**body, RequestBody::MetaQuery(_)) => {
                self.start_query(asker, request)
            }
            RequestBody::AtSnapshot(id, ref body) => {
                return snapshot_reads::respond(self, state, asker, &request.header, id, body);
            }
            // Some replicas might not decode it. If the client merely learned of a raise first, its retry succeeds.
            RequestBody::MetaOp(ref op) if op.footprint().level > self.level => {
                self.refuse(asker, Refusal::Busy);
            }
            RequestBody::DataQuery(DataQuery::Read { led: Some(led), .. }) if self.is(led) => {
                return self.run_query(now, state, pending::Query::new(asker, request));
            }
            RequestBody::MetaQuery(_) | RequestBody::DataQuery(_) => {
                self.start_query(asker, request);
            }
            RequestBody::DataOp(DataOp::Copy { source, .. }) => {
                return copy::start(self, state, asker, request, copy::read_of(source));
            }
            RequestBody::DataOp(DataOp::Unshare { .. }) => {
                return copy::unshare(self, now, state, asker, request, payload);
            }
            RequestBody::DataOp(_) if self.level >= Level::ERASURE => {
                return unseal::start(self, now, state, asker, request, payload);
            }
            RequestBody::DataOp(DataOp::Erasure(_)) => self.refuse(asker, Refusal::Busy),
            RequestBody::MetaOp(_) | RequestBody::DataOp(_) => {
                return self.start_operation(now, state, asker, request, payload);
            }
            RequestBody::LeaseDone(done) if done.serial().term > self.config.term => {
                // A later leader's grant: that one is to hear of it.
                self.refuse(asker, Refusal::NotLeader { leader: None });
            }
            RequestBody::LeaseDone(done) => {
                self.lease_done(now, request.header.session, done);
                self.answer(
                    asker,
                    Answer::Meta(Ok(polyfs_schema::request::MetaReply::Done)),
                );
            }
            RequestBody::Txn(txn) => {
                return self.start_txn_request(now, state, asker, request.header, txn);
            }
        }
        Ok(())
    }

    /// What is said to who names another epoch. A mount that is one split behind needs no master to mend its map.
    fn other_epoch(
        &self,
        state: &dyn KvRead,
        header: &polyfs_schema::request::Header,
    ) -> Result<Refusal, KvError> {
        let Descriptor { epoch, places, .. } = self.descriptor;
        let mends =
            |split: &Split| split.epoch == header.epoch && header.session != SessionId::CLUSTER;
        Ok(match split::last(state)?.filter(mends) {
            Some(split) => Refusal::Split(split.into()),
            None => Refusal::Epoch { epoch, places },
        })
    }

    /// The master says that a session is over. Its mount may not have heard, and uses what it has here until its term is
    /// over; then it is shut out of that. Only when nothing is left is the end written down, since no later leader waits for
    /// it afterwards, or knows what it had (P8). The master says it again until that has happened.
    fn session_over(&mut self, now: Now, session: SessionId) {
        self.ending.insert(session);
        let used = self.leases.awaits(session)
            || self.leases.has_left(session)
            || self.views.is_used_by(session, now.mono);
        if used && !planted!("end_before_lease_is_over") {
            self.leases_of_ended(now, session);
        } else {
            self.end_session(now, session);
        }
    }

    /// Whether this is that leadership. If it is over and has not noticed, its state still has all that was committed when
    /// its last read index was confirmed; under the asker's lease nobody has changed that since.
    fn is(&self, led: Leadership) -> bool {
        let Config { group, term, .. } = self.config;
        led == Leadership { group, term } || planted!("led_by_anyone")
    }

    fn heard(&mut self, session: SessionId, renewal: Renewal) {
        // The cluster itself renews nothing: whoever says so must not shut it out.
        if session == SessionId::CLUSTER {
            return;
        }
        if let Some(wait) = &mut self.leases.wait {
            wait.hear(session);
        }
        // Which one came before the first that is heard nobody here knows: what is older may be much older.
        let oldest = if planted!("old_renewals_welcome") {
            Renewal::default()
        } else {
            renewal
        };
        let heard = self.renewals.entry(session);
        let (newest, before) = heard.or_insert((renewal, oldest));
        if renewal > *newest {
            (*newest, *before) = (renewal, *newest);
        } else if renewal < *newest {
            *before = (*before).max(renewal);
        }
    }

    fn applied(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        token: Token,
        applied: Applied,
    ) -> Result<(), KvError> {
        self.quota.release(token);
        self.views.applied(token);
        self.job_applied(now, state, token, applied)?;
        self.locks_may_be_back(now, state)
    }

    fn job_applied(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        token: Token,
        applied: Applied,
    ) -> Result<(), KvError> {
        match self.jobs.remove(&token) {
            Some(Job::Operation(operation)) => {
                let applied =
                    directories::applied(self, now, state, operation.header.session, applied)?;
                self.operation_applied(now, state, operation, applied)
            }
            Some(Job::Coordinate { txn, stage }) => {
                self.stage_applied(now, state, txn, stage, applied)
            }
            Some(Job::FinishHere { txn }) => self.unblock(now, state, txn),
            Some(Job::Admit { session }) => {
                self.admitted(now, session, &applied);
                Ok(())
            }
            Some(Job::Takeover { ino, dead }) => {
                self.taken_over(now, ino, dead);
                Ok(())
            }
            Some(Job::Settle { ino }) => {
                self.settled(ino);
                Ok(())
            }
            Some(Job::RaiseEra(volume)) => eras::applied(self, now, state, volume, &applied),
            Some(Job::Unseal(chunk, _)) => unseal::applied(self, now, state, chunk, &applied),
            Some(Job::End { session }) => self.ended(state, session),
            Some(Job::Unawaited) | None => Ok(()),
            Some(
                job @ (Job::Query(_)
                | Job::Unleased(_)
                | Job::Authorize(_)
                | Job::VerifyFence(..)
                | Job::Copy(..)
                | Job::Renew { .. }
                | Job::Resolve { .. }
                | Job::Reclaim { .. }),
            ) => {
                panic!("an applied entry answers a proposal, not {job:?}")
            }
        }
    }

    /// Leadership was lost or the engine gave the proposal up: it may still happen.
    fn unknown(&mut self, now: Instant, token: Token) {
        self.quota.release(token);
        self.views.unknown(token, Token(self.next_token));
        match self.jobs.remove(&token) {
            Some(Job::Operation(operation)) => self.operation_unknown(operation),
            Some(Job::Coordinate { txn, .. }) => self.txn_unknown(txn),
            Some(Job::FinishHere { txn }) => self.refuse_blocked(txn),
            Some(Job::Admit { session }) => self.admission_failed(session),
            Some(Job::Takeover { ino, dead }) => self.leases.takeover_failed(now, ino, dead),
            Some(Job::Settle { ino }) => self.settling_failed(ino),
            Some(Job::Unseal(chunk, _)) => unseal::fail(self, chunk),
            Some(Job::RaiseEra(volume)) => eras::fail(self, volume, &Refusal::Busy),
            Some(Job::Query(_) | Job::Unleased(_) | Job::Renew { .. } | Job::Resolve { .. })
            | Some(Job::Authorize(_) | Job::VerifyFence(..) | Job::Copy(..))
            | Some(Job::Reclaim { .. } | Job::End { .. } | Job::Unawaited)
            | None => {}
        }
    }

    fn read_ready(&mut self, now: Now, state: &dyn KvRead, token: Token) -> Result<(), KvError> {
        self.leases.confirmed(now.mono);
        match self.jobs.remove(&token) {
            Some(Job::Query(query)) => self.run_query(now, state, query),
            Some(Job::Authorize(request)) => request.authorize(self, now, state, true),
            Some(Job::Unleased(operation)) => self.unleased(now, state, operation),
            Some(Job::Renew {
                asker,
                session,
                assertion,
            }) => {
                let renewed = if self.ending.contains(&session) {
                    None
                } else {
                    self.renew(now, state, session, assertion)?
                };
                self.outputs.push_back(Output::Renewed { asker, renewed });
                Ok(())
            }
            None => Ok(()),
            Some(job) => panic!("a read index answers a query, not {job:?}"),
        }
    }

    fn read_failed(&mut self, token: Token) {
        match self.jobs.remove(&token) {
            Some(Job::Query(query)) => self.query_failed(query),
            Some(Job::Authorize(request)) => {
                self.refuse(request.asker, Refusal::NotLeader { leader: None });
            }
            Some(Job::Unleased(operation)) => self.operation_unknown(operation),
            Some(Job::Renew { asker, .. }) => {
                let renewed = None;
                self.outputs.push_back(Output::Renewed { asker, renewed });
            }
            None => {}
            Some(job) => panic!("a read index answers a query, not {job:?}"),
        }
    }

    fn txn_answer(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        token: Token,
        answer: Option<polyfs_schema::txn::TxnReply>,
    ) -> Result<(), KvError> {
        match self.jobs.remove(&token) {
            Some(Job::Resolve { txn }) => return self.resolved(now, state, txn, (token, answer)),
            Some(Job::Coordinate { txn, stage }) => {
                self.participant_answered(now, state, txn, stage, answer);
            }
            Some(Job::Reclaim { chunks }) => self.deleted(now, chunks, answer),
            None => {}
            Some(job) => panic!("a region's answer concerns a transaction, not {job:?}"),
        }
        Ok(())
    }

    fn tick(&mut self, now: Now, state: &dyn KvRead) -> Result<(), KvError> {
        self.take_over_the_dead(now);
        self.expire_views(now);
        self.put_off_awaiting_locks(now);
        eras::drive(self, now, state)?;
        self.retry_transactions(now, state)?;
        self.reclaim_step(now, state)
    }

    /// The command for an operation accepted under `header`'s claims.
    fn command(
        &self,
        now: Now,
        header: &polyfs_schema::request::Header,
        body: CommandBody,
    ) -> Command {
        Command {
            epoch: header.epoch,
            session: header.session,
            renewal: header.renewal,
            slot: header.slot,
            time: now.wall.or_seen(header.seen),
            unseen: Vec::new(),
            body,
        }
    }

    /// A command of the cluster's own.
    fn own_command(&self, now: Now, slot: Option<SlotUse>, body: CommandBody) -> Command {
        Command {
            epoch: self.descriptor.epoch,
            session: SessionId::CLUSTER,
            renewal: Renewal(0),
            slot,
            time: now.wall,
            unseen: Vec::new(),
            body,
        }
    }

    fn propose(&mut self, job: Job, command: Command, payload: Bytes) {
        let token = self.begin(job);
        self.outputs.push_back(Output::Propose {
            token,
            command,
            payload,
        });
    }

    fn read_index(&mut self, job: Job) {
        let token = self.begin(job);
        self.outputs.push_back(Output::ReadIndex { token });
    }

    fn ask_txn(&mut self, job: Job, places: Places, request: TxnRequest) {
        let token = self.begin(job);
        self.outputs.push_back(Output::AskTxn {
            token,
            places,
            request,
        });
    }

    fn begin(&mut self, job: Job) -> Token {
        self.next_token += 1;
        let token = Token(self.next_token);
        self.jobs.insert(token, job);
        token
    }

    fn answer(&mut self, asker: Asker, answer: Answer) {
        self.eras.prepares.remove(&asker);
        let is_write = matches!(answer, Answer::Data(Ok(_)));
        let position = self
            .position
            .filter(|_| is_write && self.level >= Level::BATCHES);
        self.outputs.push_back(Output::Answer {
            asker,
            answer,
            payload: position
                .map_or_else(Bytes::new, |at| polyfs_schema::codec::encode(&at).into()),
        });
    }

    fn refuse(&mut self, asker: Asker, refusal: Refusal) {
        self.answer(asker, Answer::Refused(refusal));
    }

    /// A random number below `bound`, for pauses: two coordinators must not meet for ever.
    fn random_below(&mut self, bound: u64) -> u64 {
        self.random.next_u64() % bound
    }
}

fn read_descriptor(state: &dyn KvRead) -> Result<Descriptor, KvError> {
    crate::descriptor(state)
}

fn read_admitted(state: &dyn KvRead) -> Result<BTreeSet<SessionId>, KvError> {
    let (from, to) = key::all_of(Kind::Admitted);
    let mut sessions = BTreeSet::new();
    for (key, _) in state.scan(&from, &to, usize::MAX)? {
        let id = key.get(1..9).and_then(|bytes| bytes.try_into().ok());
        let id = id.ok_or_else(|| KvError::Corrupt("a session's key is too short".into()))?;
        sessions.insert(SessionId(u64::from_be_bytes(id)));
    }
    Ok(sessions)
}

//! What every component of a leader uses: its identity, the time, its outstanding jobs and its output queues.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::command::{Command, CommandBody, Descriptor};
use polyfs_schema::ids::{GroupId, Renewal, SessionId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Place, Places};
use polyfs_schema::request::{
    Answer, DataQuery, Header, Leadership, LogPosition, MetaQuery, Refusal,
};
use polyfs_schema::snapshot::Era;
use polyfs_schema::time::{Now, Timestamp};
use polyfs_schema::txn::TxnRequest;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::pending::{Job, Query};
use super::port::{AbsentSessions, Asker, Output, Token};
use crate::clock;

/// The refusal of a leader that may have been deposed and does not know its successor.
pub(super) const NOT_LEADER: Refusal = Refusal::NotLeader { leader: None };

/// The settings of a leader, which are fixed for its term.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The region's Raft group.
    pub group: GroupId,
    /// The Raft term, which is higher than that of any earlier leader of this group and epoch.
    pub term: u64,
    /// For how long before this term no quorum confirmed any leader; zero if that is unknown.
    pub vacancy: Duration,
    /// The most requests in progress. Further ones are refused as unavailable.
    pub requests_max: usize,
}

/// The lowest layer of a leader.
#[derive(Debug)]
pub(super) struct Env {
    /// Its `term` includes the epoch, so that it also rises across splits.
    pub(super) config: Config,
    /// The region's range and epoch. A leader is replaced when they change.
    pub(super) descriptor: Descriptor,
    /// The time of the current input.
    pub(super) now: Now,
    pub(super) level: Level,
    /// The last applied entry, if the driver reports it.
    pub(super) position: Option<LogPosition>,
    /// The longest round trip to another replica.
    pub(super) round_trip: Duration,
    pub(super) is_disk_full: bool,
    /// The region has used up its budget for inline files.
    pub(super) is_inline_full: bool,
    pub(super) absent: Option<Arc<dyn AbsentSessions>>,
    /// At the last request of a mount whose clock was far ahead of this leader's, the region's clock was too.
    is_clock_behind: bool,
    jobs: SortedMap<Token, Job>,
    last_token: Token,
    outputs: VecDeque<Output>,
    source_reads: VecDeque<(Token, DataQuery)>,
    /// The coordinator's era for each unanswered prepare, unless it is the first era. The response removes the entry.
    prepare_eras: SortedMap<Asker, Era>,
    rng: SplitMix64,
}

impl Env {
    pub(super) fn new(
        config: Config,
        descriptor: Descriptor,
        level: Level,
        seed: u64,
        now: Now,
    ) -> Self {
        let term = Leadership::before(descriptor.epoch).saturating_add(config.term);
        Self {
            config: Config { term, ..config },
            descriptor,
            now,
            // The region's next entry raises it, however long it has been idle.
            level: level.max(Level::BASE),
            position: None,
            round_trip: Duration::ZERO,
            is_disk_full: false,
            is_inline_full: false,
            absent: None,
            is_clock_behind: false,
            jobs: SortedMap::new(),
            last_token: Token(0),
            outputs: VecDeque::new(),
            source_reads: VecDeque::new(),
            prepare_eras: SortedMap::new(),
            rng: SplitMix64::seed_from_u64(seed | 1),
        }
    }

    pub(super) const fn leadership(&self) -> Leadership {
        let Config { group, term, .. } = self.config;
        Leadership { group, term }
    }

    /// Demands the end of these sessions, if there are some and all are absent. Returns whether it did.
    pub(super) fn demand_all(&self, sessions: &[SessionId]) -> bool {
        let source = self.absent.as_ref().filter(|_| !sessions.is_empty());
        let now = self.now.mono;
        let source = source.filter(|it| sessions.iter().all(|id| it.is_absent(now, *id)));
        let demanded = source.map(|it| sessions.iter().for_each(|id| it.demand(*id)));
        demanded.is_some()
    }

    pub(super) fn random_below(&mut self, bound: u64) -> u64 {
        self.rng.next_u64() % bound
    }

    /// Registers a job. Tokens rise, so they also order jobs by their start.
    pub(super) fn start_job(&mut self, job: Job) -> Token {
        self.last_token = self.next_token();
        self.jobs.insert(self.last_token, job);
        self.last_token
    }

    pub(super) const fn last_token(&self) -> Token {
        self.last_token
    }

    /// The token that the next job will get.
    pub(super) const fn next_token(&self) -> Token {
        Token(self.last_token.0 + 1)
    }

    pub(super) fn take_job(&mut self, token: Token) -> Option<Job> {
        self.jobs.remove(&token)
    }

    /// Continues a job that was taken, under its token.
    pub(super) fn restore_job(&mut self, token: Token, job: Job) {
        self.jobs.insert(token, job);
    }

    pub(super) fn job(&self, token: Token) -> Option<&Job> {
        self.jobs.get(&token)
    }

    pub(super) fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.values()
    }

    pub(super) fn jobs_mut(&mut self) -> impl Iterator<Item = &mut Job> {
        self.jobs.values_mut()
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.jobs.len() >= self.config.requests_max
    }

    /// If a mount's clock is far ahead of this leader's, the region's clock decides which of them is right.
    pub(super) fn compare_clocks(
        &mut self,
        state: &dyn KvRead,
        header: &Header,
    ) -> Result<(), KvError> {
        if header.seen.is_far_after(self.now.wall) {
            self.is_clock_behind = clock::is_ahead(state, self.now.wall)?;
        }
        Ok(())
    }

    /// The time of a change that a request with this header makes (P9).
    pub(super) fn time_for(&self, header: &Header) -> Timestamp {
        let is_valid = clock::generation_of(header.seen) == 0;
        match self.is_clock_behind && is_valid && header.seen.is_far_after(self.now.wall) {
            true => header.seen,
            false => self.now.wall.or_seen(header.seen),
        }
    }

    /// The command for a request with this header.
    pub(super) fn command(&self, header: &Header, body: CommandBody) -> Command {
        Command {
            epoch: header.epoch,
            session: header.session,
            renewal: header.renewal,
            slot: header.slot,
            time: self.time_for(header),
            unseen: Vec::new(),
            body,
        }
    }

    /// A command that the leader issues on behalf of the cluster.
    pub(super) fn own_command(&self, body: CommandBody) -> Command {
        Command {
            epoch: self.descriptor.epoch,
            session: SessionId::CLUSTER,
            renewal: Renewal(0),
            slot: None,
            time: self.now.wall,
            unseen: Vec::new(),
            body,
        }
    }

    pub(super) fn emit(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    pub(super) fn propose(&mut self, job: Job, command: Command, payload: Bytes) {
        let token = self.start_job(job);
        self.emit(Output::Propose {
            token,
            command,
            payload,
        });
    }

    /// Whether the driver has yet to take a proposal. It logs those that it takes together in one batch.
    pub(super) fn is_proposing(&self) -> bool {
        let mut outputs = self.outputs.iter();
        outputs.any(|it| matches!(it, Output::Propose { .. }))
    }

    /// Proposes a command of the cluster that has no payload.
    pub(super) fn propose_own(&mut self, job: Job, body: CommandBody) {
        self.propose(job, self.own_command(body), Bytes::new());
    }

    pub(super) fn read_index(&mut self, job: Job) {
        let token = self.start_job(job);
        self.emit(Output::ReadIndex { token });
    }

    /// Runs a query, for the first time or again, after a new read index.
    pub(super) fn schedule_query(&mut self, query: Query) {
        self.read_index(Job::Query(query));
    }

    pub(super) fn send_txn_request(&mut self, job: Job, places: Places, request: TxnRequest) {
        let token = self.start_job(job);
        self.emit(Output::AskTxn {
            token,
            places,
            request,
        });
    }

    pub(super) fn send_query(&mut self, job: Job, place: Place, query: MetaQuery) {
        let token = self.start_job(job);
        self.emit(Output::AskQuery {
            token,
            place,
            query,
        });
    }

    pub(super) fn read_source(&mut self, job: Job, read: DataQuery) {
        let token = self.start_job(job);
        self.source_reads.push_back((token, read));
    }

    /// Responds to a request. A successful write also gets the log position, for later reads from other replicas. A byte
    /// after a metadata response tells the mount that the budget for inline files is used up.
    pub(super) fn respond(&mut self, asker: Asker, answer: Answer) {
        self.respond_with_pace(asker, answer, false);
    }

    /// As [`Self::respond`]. With `wants_pace`, a byte after the position tells the mount to pace its copies.
    pub(super) fn respond_with_pace(&mut self, asker: Asker, answer: Answer, wants_pace: bool) {
        self.prepare_eras.remove(&asker);
        let mut payload = Vec::new();
        if let (Some(position), Answer::Data(Ok(_))) = (self.position, &answer) {
            payload = polyfs_schema::codec::encode(&position);
            payload.extend((wants_pace && self.level >= Level::PACED_COPIES).then_some(1));
        } else if matches!(answer, Answer::Meta(Ok(_)) | Answer::Viewed(..)) {
            // Every grant has it, so a mount knows before it writes.
            payload.extend(self.inline_full_mark());
        }
        self.respond_with_payload(asker, answer, payload.into());
    }

    /// The last byte of a metadata response's payload while the budget for inline files is used up.
    pub(super) fn inline_full_mark(&self) -> Option<u8> {
        (self.is_inline_full && self.level >= Level::INLINE_EDITS).then_some(1)
    }

    /// Responds to a query with exactly this payload.
    pub(super) fn respond_with_payload(&mut self, asker: Asker, answer: Answer, payload: Bytes) {
        self.emit(Output::Answer {
            asker,
            answer,
            payload,
        });
    }

    pub(super) fn refuse(&mut self, asker: Asker, refusal: Refusal) {
        self.respond(asker, Answer::Refused(refusal));
    }

    pub(super) fn set_prepare_era(&mut self, asker: Asker, era: Era) {
        self.prepare_eras.insert(asker, era);
    }

    pub(super) fn prepare_era(&self, asker: Asker) -> Option<Era> {
        self.prepare_eras.get(&asker).copied()
    }

    pub(super) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(super) fn poll_source_read(&mut self) -> Option<(Token, DataQuery)> {
        self.source_reads.pop_front()
    }
}

//! Operations: from a request to a proposal to an answer.
//!
//! Owns which operations are under way, so that a repetition joins its original instead of being proposed beside it,
//! and what follows when one is applied. What an operation *does* is apply's business.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::command::{Applied, CommandBody};
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{
    Answer, Aside, DataOp, Header, LeaseKind, MetaOp, MetaReply, Refusal, Request, RequestBody,
};
use polyfs_schema::time::Now;
use polyfs_schema::txn::{TxnId, TxnReply};
use polyfs_schema::volume::{VolumeAction, VolumeOp};

use super::pending;
use super::pending::{Operation, Waiting};
use super::port::{Asker, Output, Token};
use super::quota::Verdict;
use super::{Job, Leader, directories};
use crate::dir_lease;
use crate::slot;
use crate::touch;

fn wanted_lease(body: &CommandBody) -> Option<LeaseKind> {
    let CommandBody::Meta(op) = body else {
        return None;
    };
    op.footprint().wants_lease
}

impl Leader {
    pub(super) fn start_operation(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        asker: Asker,
        request: Request,
        payload: Bytes,
    ) -> Result<(), KvError> {
        let Request { header, body } = request;
        let body = match body {
            RequestBody::MetaOp(op) => CommandBody::Meta(op),
            RequestBody::DataOp(op) => CommandBody::Data(op),
            RequestBody::MetaQuery(_)
            | RequestBody::DataQuery(_)
            | RequestBody::LeaseDone(_)
            | RequestBody::InEra(..)
            | RequestBody::AtSnapshot(..)
            | RequestBody::Txn(_) => panic!("only operations are started as operations"),
        };
        if let Some(slot) = header.slot {
            let same = |other: &Operation| {
                other.header.session == header.session && other.header.slot == Some(slot)
            };
            let former = self.join(asker, same);
            let former = former.or_else(|| self.join_transaction(asker, header.session, slot));
            if let Some(former) = former {
                self.refuse(former, Refusal::Busy);
                return Ok(());
            }
        }
        // What an earlier leadership made may have been given to somebody since.
        let grants = wanted_lease(&body).is_some();
        let joined = grants && slot::earlier(state, header.session, header.slot)?.is_some();
        let operation = Operation {
            waiting: Waiting::Client(asker),
            header,
            body,
            payload,
            joined,
        };
        if let Some((ino, by)) = Self::awaits_locks(state, &operation)? {
            self.await_locks(now, ino, by, Job::Operation(operation));
            return Ok(());
        }
        if let Some(answer) = directories::refusal(self, now, state, &operation)? {
            self.answer(asker, answer);
            return Ok(());
        }
        self.go_on(now, state, operation, false)
    }

    /// Proposes an operation whose session has the lease it needs. That one has not is said only by a leader that was
    /// `confirmed` since: a deposed one knows nothing of the leases that its successor gave.
    fn go_on(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        operation: Operation,
        confirmed: bool,
    ) -> Result<(), KvError> {
        let Header { session, slot, .. } = operation.header;
        let Waiting::Client(asker) = operation.waiting else {
            panic!("only what a client asks for needs a lease");
        };
        let Some(ino) = self.lacks_lease(session, &operation.body) else {
            return self.propose_operation(now, state, operation, Vec::new());
        };
        if dir_lease::created_by(state, session, ino)? {
            return self.propose_operation(now, state, operation, Vec::new());
        }
        if let Some(answer) = slot::earlier(state, session, slot)? {
            // What was done under an earlier leader is no less done (P6).
            self.answer(asker, answer);
        } else if self.leases.awaits(session) {
            // It may hold one that this leader will hear of.
            self.refuse(asker, Refusal::Busy);
        } else if confirmed || planted!("no_lease_unconfirmed") {
            // Its client gets the lease again and goes on: a late copy must not undo what it does then.
            let body = CommandBody::Unleased { ino };
            let refused = Operation { body, ..operation };
            self.propose_operation(now, state, refused, Vec::new())?;
        } else {
            self.read_index(Job::Unleased(operation));
        }
        Ok(())
    }

    /// This leader still leads, or did when it was asked to.
    pub(super) fn unleased(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        operation: Operation,
    ) -> Result<(), KvError> {
        self.go_on(now, state, operation, true)
    }

    /// Proposes an operation once nobody else can show what it changes; `also` is what it changes beside what is to be
    /// seen now.
    pub(super) fn propose_operation(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        operation: Operation,
        also: Vec<Ino>,
    ) -> Result<(), KvError> {
        let mut inos = also;
        match &operation.body {
            CommandBody::Meta(op) => inos.extend(touch::by_op(state, op)?),
            CommandBody::Prepare { steps, .. } => inos.extend(touch::by_steps(steps)),
            CommandBody::Data(_)
            | CommandBody::Begin { .. }
            | CommandBody::Decide { .. }
            | CommandBody::Finish { .. }
            | CommandBody::Forget { .. }
            | CommandBody::Unleased { .. } => {}
        }
        let mut command = self.command(now, &operation.header, operation.body.clone());
        if let Some(lease) = dir_lease::blocking(state, &command)? {
            directories::wait(
                self,
                now,
                lease.dir,
                lease.holder,
                Job::Operation(operation),
            );
            return Ok(());
        }
        if let (CommandBody::Meta(op), Waiting::Client(asker)) =
            (&operation.body, &operation.waiting)
        {
            command.unseen.clone_from(&inos);
            match self.quota.check(now.mono, state, &command)? {
                // The proposal below takes the next token.
                Verdict::Admit(growth) => self.quota.reserve(Token(self.next_token + 1), growth),
                Verdict::Retry => {
                    self.refuse(*asker, Refusal::Busy);
                    return Ok(());
                }
                Verdict::Refuse => {
                    let (place, action) = (op.first_place(), VolumeAction::RefuseOverQuota);
                    command.body = CommandBody::Meta(MetaOp::Volume(VolumeOp { place, action }));
                }
            }
            if super::spanning::spans_regions(state, self.descriptor.places, self.level, &command)?
                && command.slot.is_some()
            {
                return self.operation_applied(
                    now,
                    state,
                    operation,
                    Applied::Distributed(Vec::new()),
                );
            }
        }
        let payload = operation.payload.clone();
        let aside = operation.header.aside.clone();
        self.propose_change(
            now,
            Job::Operation(operation),
            (command, payload),
            inos,
            &aside,
        );
        Ok(())
    }

    /// The file whose content this changes without its exclusive lease. The fence says so again when applied.
    fn lacks_lease(&self, session: SessionId, body: &CommandBody) -> Option<Ino> {
        let CommandBody::Meta(op) = body else {
            return None;
        };
        op.footprint()
            .needs_lease
            .filter(|ino| !self.leases.table.holds(*ino, session, LeaseKind::Exclusive))
    }

    /// Joins an operation that is under way: its former asker, who is given back, has given up.
    pub(super) fn join(
        &mut self,
        asker: Asker,
        is_same: impl Fn(&Operation) -> bool,
    ) -> Option<Asker> {
        self.jobs.values_mut().find_map(|job| {
            let Job::Operation(operation) = job else {
                return None;
            };
            let is_found = is_same(operation);
            let Waiting::Client(waits) = &mut operation.waiting else {
                return None;
            };
            is_found.then(|| {
                operation.joined = true;
                core::mem::replace(waits, asker)
            })
        })
    }

    pub(super) fn operation_applied(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        operation: Operation,
        applied: Applied,
    ) -> Result<(), KvError> {
        match (applied, operation.waiting) {
            (Applied::Answer(answer), Waiting::Client(asker)) => {
                let (mut header, body) = (operation.header, operation.body);
                if operation.joined {
                    header.aside = Aside::default();
                }
                let lease = wanted_lease(&body).filter(|_| !operation.joined);
                self.operation_done(now, state, asker, &header, &body, lease, answer)
            }
            (Applied::Seen(inos), waiting) => {
                let again = Operation {
                    waiting,
                    ..operation
                };
                self.propose_operation(now, state, again, inos)
            }
            (Applied::Leased(..), waiting) => {
                let again = Operation {
                    waiting,
                    ..operation
                };
                self.propose_operation(now, state, again, Vec::new())
            }
            (Applied::Delegated(ino, by), waiting) => {
                let again = Operation {
                    waiting,
                    ..operation
                };
                self.await_locks(now, ino, by, Job::Operation(again));
                Ok(())
            }
            (Applied::Answer(Answer::Refused(refusal)), Waiting::Query(query)) => {
                self.refuse(query.asker, refusal);
                Ok(())
            }
            (Applied::Answer(Answer::Data(Err(error))), Waiting::Query(query)) => {
                self.answer(query.asker, Answer::Data(Err(error)));
                Ok(())
            }
            (Applied::Answer(_), Waiting::Query(query)) => self.run_query(now, state, query),
            (Applied::Distributed(_), Waiting::Client(asker)) => {
                let mut header = operation.header;
                if operation.joined {
                    header.aside.generation = 0;
                }
                self.begin_transaction(now, state, asker, header, operation.body)
            }
            (Applied::Blocked(txn), waiting) => {
                let blocked = Operation {
                    waiting,
                    ..operation
                };
                self.block(now, state, txn, Job::Operation(blocked))
            }
            (Applied::Txn(reply), Waiting::Client(asker)) => {
                let in_the_way = if let TxnReply::Conflict(txn) = &reply {
                    Some(*txn)
                } else {
                    None
                };
                let reply = super::eras::vote(&self.eras, state, asker, &operation.body, reply)?;
                self.answer(asker, Answer::Txn(reply));
                // Its coordinator may be gone without having told: nobody else may ever ask for the rename lock.
                match in_the_way.filter(|txn| !self.is_resolving(*txn)) {
                    Some(txn) => self.resolve(now, state, txn),
                    None => Ok(()),
                }
            }
            (applied, Waiting::Query(query)) => {
                panic!("raising a fence for {query:?} yields an answer, not {applied:?}")
            }
        }
    }

    /// Answers a client; a file that was just made comes with its lease when that was asked for.
    fn operation_done(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        asker: Asker,
        header: &Header,
        body: &CommandBody,
        lease: Option<LeaseKind>,
        mut answer: Answer,
    ) -> Result<(), KvError> {
        if let Some(kind) = lease
            && let Answer::Meta(Ok(MetaReply::Made {
                attr,
                existed,
                grant,
            })) = &mut answer
        {
            if !*existed {
                self.leases.all_known(attr.ino);
            }
            *grant = self.grant_if_free(now, state, attr.ino, header.session, kind)?;
        }
        if let Some(kind) = lease
            && let Answer::Meta(Ok(MetaReply::Batch(reply))) = &mut answer
            && let Some(created) = &reply.follow_up
        {
            self.leases.all_known(created.ino);
            reply.grant = self.grant_if_free(now, state, created.ino, header.session, kind)?;
        }
        let views = match (body, &answer) {
            (CommandBody::Meta(op), Answer::Meta(Ok(_))) => {
                self.views_after(now, state, header, op)?
            }
            (_, _) => None,
        };
        self.answer_viewed(asker, answer, views);
        Ok(())
    }

    pub(super) fn operation_unknown(&mut self, operation: Operation) {
        let asker = match operation.waiting {
            Waiting::Client(asker) => asker,
            Waiting::Query(query) => query.asker,
        };
        self.refuse(asker, Refusal::NotLeader { leader: None });
    }

    /// Raises a chunk's fence, then runs the query again.
    pub(super) fn raise_fence(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        query: pending::Query,
        op: DataOp,
    ) -> Result<(), KvError> {
        let operation = Operation {
            header: query.request.header.clone(),
            waiting: Waiting::Query(query),
            body: CommandBody::Data(op),
            payload: Bytes::new(),
            joined: false,
        };
        self.propose_operation(now, state, operation, Vec::new())
    }

    /// Something met an intent: it waits until the transaction's outcome is known.
    pub(super) fn block(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        txn: TxnId,
        job: Job,
    ) -> Result<(), KvError> {
        let token = self.begin(job);
        let waiters = self.blocked.entry(txn).or_default();
        waiters.push(token);
        if waiters.len() > 1 {
            return Ok(());
        }
        self.resolve(now, state, txn)
    }

    /// The transaction in the way is gone: those that waited go on.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "a broken law, whatever else it is"
    )]
    pub(super) fn unblock(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        txn: TxnId,
    ) -> Result<(), KvError> {
        for job in self.take_blocked(txn) {
            match job {
                Job::Operation(operation) => {
                    self.propose_operation(now, state, operation, Vec::new())?;
                }
                Job::Query(query) => self.read_index(Job::Query(query)),
                job => panic!("only requests are blocked, not {job:?}"),
            }
        }
        Ok(())
    }

    /// The transaction in the way was undecided when that was `asked`: a reader takes the old value, a writer tries again
    /// later (P7). Who met the intent since then may have come after the decision, so the question is asked again for them.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "a broken law, whatever else it is"
    )]
    pub(super) fn give_up_blocked(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        txn: TxnId,
        asked: Token,
    ) -> Result<(), KvError> {
        let waiters = self.blocked.entry(txn).or_default();
        let until = if planted!("old_outcome_believed") {
            waiters.len()
        } else {
            waiters.partition_point(|waiter| *waiter < asked)
        };
        let since = waiters.split_off(until);
        let released = self.take_blocked(txn);
        if !since.is_empty() {
            self.blocked.insert(txn, since);
            if !self.is_resolving(txn) {
                self.resolve(now, state, txn)?;
            }
        }
        for job in released {
            match job {
                Job::Operation(operation) => match operation.waiting {
                    Waiting::Client(asker) => self.refuse(asker, Refusal::Busy),
                    Waiting::Query(query) => self.refuse(query.asker, Refusal::Busy),
                },
                Job::Query(query) => self.read_past(now, state, query, txn)?,
                job => panic!("only requests are blocked, not {job:?}"),
            }
        }
        Ok(())
    }

    /// What became of the transaction in the way can't be learnt now: it may be committed, so nobody may take the old
    /// value either; clients ask again (P7).
    pub(super) fn refuse_blocked(&mut self, txn: TxnId) {
        for job in self.take_blocked(txn) {
            if let Job::Operation(Operation {
                waiting: Waiting::Client(asker),
                ..
            })
            | Job::Operation(Operation {
                waiting: Waiting::Query(pending::Query { asker, .. }),
                ..
            })
            | Job::Query(pending::Query { asker, .. }) = job
            {
                self.refuse(asker, Refusal::Busy);
            }
        }
    }

    fn take_blocked(&mut self, txn: TxnId) -> Vec<Job> {
        let tokens = self.blocked.remove(&txn).unwrap_or_default();
        tokens
            .iter()
            .filter_map(|token| self.jobs.remove(token))
            .collect()
    }

    /// A session is over: its locks go, its earlier proposals are refused from here on.
    pub(super) fn end_session(&mut self, now: Now, session: SessionId) {
        self.leases_of_ended(now, session);
        // What it held by the word of earlier leaders it has not told this one.
        let unheard = self.leases.before.contains(&session);
        let body = CommandBody::Meta(MetaOp::EndSession { session, unheard });
        let command = self.own_command(now, None, body);
        self.propose(Job::End { session }, command, Bytes::new());
    }

    pub(super) fn ask_open(&mut self, session: SessionId, inos: Vec<Ino>) {
        self.outputs.push_back(Output::AskOpen { session, inos });
    }
}

//! Requests to regions: routing, retries, deadlines, and at most one use of a slot at a time.
//!
//! Owns each question from when it is asked until it is answered or given up, however many messages that takes. Knows
//! nothing of what is asked. An operation whose outcome is unknown is repeated only under its slot and sequence (P6).

mod probes;
mod progress;
mod redirect;
mod stalls;
mod target;
mod transfers;
mod turns;
mod window;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;

use self::target::target;
use super::Client;
use super::ops::TaskId;
use super::port::{MessageId, Output};
use super::regions::RegionMap;
use super::timers::Wake;
use super::views::What;
use crate::error::FsError;
use crate::ids::{Epoch, GroupId, NodeId, Renewal};
use crate::limits::{CLIENT_RETRY, REQUEST_DEADLINE};
use crate::place::{Ino, Place, Places};
use crate::planted;
use crate::request::{
    self, Answer, Header, MetaOp, MetaQuery, Refusal, Request, RequestBody, SlotUse, Space,
};
use crate::time::Instant;

/// Questions in flight to one region; more wait, so that a dead region does not fill the mount (P11).
const IN_FLIGHT_PER_REGION: u32 = 128;
/// First and longest pause before a repetition.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// What was refused for so long because disks are full fails, though an earlier copy of it may still be on its way.
const NO_ROOM_PATIENCE: Duration = Duration::from_secs(3);

/// A node is not asked for the same listing again within this. The answer is a thousand times as large as the question: over a
/// slow line each copy would make all others later, and so bring more copies.
const LISTING_PATIENCE: Duration = Duration::from_secs(2);

/// A request that is retried through a long outage forgets its finished messages beyond this many.
const MESSAGES_KEPT: usize = 64;

/// A question's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QuestionId(u64);

/// Who wants the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// A call's machine.
    Task(TaskId),
    /// A call that shows a directory which is cut: its part in these cells.
    Part(TaskId, Places),
    /// The lease of a file.
    Acquire(Ino),
    /// The rest of a file's chunk map.
    Map(Ino),
    /// The job that changes a file's content.
    Job(Ino),
    /// A data write of one batch in that job's pipeline.
    Batch(Ino, u64),
    /// A part of a read.
    Read(u64, usize),
    /// Nobody: a report that only must arrive.
    Nobody,
}

/// How a message went that brought an answer.
#[derive(Clone, Debug)]
pub(super) struct Route {
    pub(super) node: NodeId,
    pub(super) group: GroupId,
    /// The message that was answered: later ones have higher numbers.
    pub(super) message: MessageId,
    pub(super) epoch: Epoch,
    pub(super) sent: Instant,
    pub(super) places: Places,
    pub(super) payload: Bytes,
}

#[derive(Debug)]
struct Flight {
    question: QuestionId,
    node: NodeId,
    group: GroupId,
    epoch: Epoch,
    places: Places,
    sent: Instant,
    renewal: Renewal,
}

#[derive(Debug)]
struct Question {
    /// When the request was created.
    asked: Instant,
    owner: Owner,
    space: Space,
    place: Place,
    body: RequestBody,
    payload: Bytes,
    /// It is an operation: asked only once it has a slot.
    slotted: bool,
    slot: Option<SlotUse>,
    /// Of a change: what of this mount's views it makes unknown.
    aside: Vec<What>,
    tries: Tries,
}

/// How far a question has got.
#[derive(Debug, Default)]
struct Tries {
    deadline: Option<Instant>,
    attempt: u32,
    failed: Option<NodeId>,
    /// Who gave no answer last.
    silent: Option<NodeId>,
    counted: Option<GroupId>,
    messages: Vec<MessageId>,
    wake: Instant,
    /// Since when there has been no room for it.
    no_room_since: Option<Instant>,
    /// Flow control has not admitted it yet.
    awaits_window: bool,
    /// It waits for news of this region's leader.
    held: Option<GroupId>,
    /// The last progress marker of the lease holder that it waits for.
    holder_marker: Bytes,
    /// When that changed, or flow control admitted the request after a completed one.
    progress: Instant,
}

/// All questions.
#[derive(Debug, Default)]
pub(super) struct Questions {
    open: BTreeMap<QuestionId, Question>,
    flights: BTreeMap<MessageId, Flight>,
    in_flight: BTreeMap<GroupId, u32>,
    crowded: BTreeMap<GroupId, VecDeque<QuestionId>>,
    turns: turns::Turns,
    reads: window::Window,
    writes: window::Window,
    probes: probes::Probes,
    /// The driver reports every lost message.
    pub(super) is_reliable: bool,
    parked: BTreeSet<QuestionId>,
    ready: VecDeque<QuestionId>,
    last: u64,
}

impl Question {
    const fn awaits_slot(&self) -> bool {
        self.slotted && self.slot.is_none()
    }

    /// Whether it is a listing that this node may be sending still. Other replicas are asked meanwhile, in case they lead.
    fn may_be_coming(
        &self,
        flights: &BTreeMap<MessageId, Flight>,
        node: NodeId,
        now: Instant,
    ) -> bool {
        let mut sent = self.tries.messages.iter().filter_map(|id| flights.get(id));
        matches!(self.body, RequestBody::MetaQuery(MetaQuery::ReadDir { .. }))
            && sent.any(|flight| flight.node == node && now < flight.sent + LISTING_PATIENCE)
    }
}

impl Questions {
    const fn fresh(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    pub(super) const fn fresh_message(&mut self) -> MessageId {
        MessageId(self.fresh())
    }

    /// The latest of all messages so far.
    pub(super) const fn last_message(&self) -> MessageId {
        MessageId(self.last)
    }

    /// A session, a word that it lives on, or a map has come: what waited for one goes on.
    pub(super) fn unpark(&mut self) {
        for id in core::mem::take(&mut self.parked) {
            let awaits_slot = self.open.get(&id).is_some_and(Question::awaits_slot);
            if awaits_slot {
                self.turns.come(id);
            } else {
                self.ready.push_back(id);
            }
        }
        self.turns.map_changed();
    }

    /// Something has changed that some may have waited for.
    pub(super) fn try_parked(&mut self) {
        if !self.parked.is_empty() {
            self.unpark();
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    fn uncount(&mut self, id: QuestionId) {
        let Some(group) = self
            .open
            .get_mut(&id)
            .and_then(|question| question.tries.counted.take())
        else {
            return;
        };
        let count = self
            .in_flight
            .get_mut(&group)
            .expect("a counted question's region has a count");
        *count -= 1;
        if let Some(next) = self.crowded.get_mut(&group).and_then(VecDeque::pop_front) {
            self.ready.push_back(next);
        }
    }
}

/// Whether a lease is asked for, or views may come with the answer, so that the mount is admitted to leases there.
const fn wants_lease(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::MetaQuery(
            MetaQuery::Open { .. }
                | MetaQuery::Lookup { .. }
                | MetaQuery::GetAttr { .. }
                | MetaQuery::ReadDir { .. }
                | MetaQuery::Part { .. }
        ) | RequestBody::MetaOp(
            MetaOp::Content { .. }
                | MetaOp::SetLock {
                    delegate: Some(_),
                    ..
                }
        )
    ) || is_unfenced(body)
}

/// Whether it changes what no fence guards: a program may do that only because it has a lock, on whatever file.
const fn is_unfenced(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::MetaOp(
            MetaOp::Make { .. }
                | MetaOp::Unlink { .. }
                | MetaOp::RemoveDir { .. }
                | MetaOp::Rename { .. }
                | MetaOp::Link { .. }
                | MetaOp::SetAttr { .. }
                | MetaOp::SetXattr { .. }
                | MetaOp::RemoveXattr { .. }
        )
    )
}

impl Flight {
    fn route(&self, message: MessageId, payload: Bytes) -> Route {
        Route {
            node: self.node,
            group: self.group,
            message,
            epoch: self.epoch,
            sent: self.sent,
            places: self.places,
            payload,
        }
    }
}

/// Whether the answer may take as long as somebody else holds a lease.
const fn is_patient(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::MetaQuery(MetaQuery::Open { patient: true, .. })
    )
}

impl Client {
    /// Asks a region; the answer is delivered to `owner` exactly once.
    pub(super) fn ask(&mut self, owner: Owner, body: RequestBody, payload: Bytes) {
        let (_, place) = target(&body);
        self.ask_at(owner, place, body, payload);
    }

    /// Asks the region that holds `place`.
    pub(super) fn ask_at(&mut self, owner: Owner, place: Place, body: RequestBody, payload: Bytes) {
        let (space, _) = target(&body);
        let id = QuestionId(self.questions.fresh());
        // A data operation has a slot too: a late copy of one must not undo what was written after it.
        let slotted = match body {
            RequestBody::MetaOp(_) => true,
            RequestBody::DataOp(_) => !planted!("data_op_without_slot"),
            RequestBody::MetaQuery(_)
            | RequestBody::DataQuery(_)
            | RequestBody::LeaseDone(_)
            | RequestBody::Txn(_) => false,
        };
        let aside = match &body {
            RequestBody::MetaOp(op) => self.concerns(op),
            RequestBody::MetaQuery(_)
            | RequestBody::DataQuery(_)
            | RequestBody::DataOp(_)
            | RequestBody::LeaseDone(_)
            | RequestBody::Txn(_) => Vec::new(),
        };
        self.views.set_aside(&aside);
        let deadline = self.request_deadline(owner);
        if let Some(deadline) = deadline {
            self.timers.set(deadline, Wake::Question(id));
        }
        let question = Question {
            owner,
            asked: self.now.mono,
            space,
            place,
            body,
            payload,
            slotted,
            slot: None,
            aside,
            tries: Tries {
                deadline,
                awaits_window: true,
                ..Tries::default()
            },
        };
        let bulk_bytes = question.bulk_bytes();
        self.questions.open.insert(id, question);
        match bulk_bytes {
            Some(bytes) => self.questions.window(slotted).enqueue(id, bytes),
            None => self.begin_question(id),
        }
    }

    /// Flow control has admitted a request.
    fn begin_question(&mut self, id: QuestionId) {
        let Some(question) = self.questions.open.get_mut(&id) else {
            return;
        };
        question.tries.awaits_window = false;
        if question.slotted {
            let gives_back = question.body.gives_back();
            self.await_slot(id, gives_back);
        } else {
            self.questions.ready.push_back(id);
        }
    }

    /// Sends what can be sent.
    pub(super) fn dispatch_ready(&mut self) {
        self.give_slots();
        self.admit_transfers();
        while let Some(id) = self.questions.ready.pop_front() {
            self.dispatch(id);
            self.admit_transfers();
        }
    }

    fn dispatch(&mut self, id: QuestionId) {
        if self.expire(id) {
            return;
        }
        self.questions.uncount(id);
        self.questions.parked.remove(&id);
        let now = self.now.mono;
        let doubts_locks = self.doubts_locks();
        let Some(question) = self.questions.open.get_mut(&id) else {
            return;
        };
        question.tries.held = None;
        let live = self.session.live();
        let Some(live) = live.filter(|_| !doubts_locks || !is_unfenced(&question.body)) else {
            self.questions.parked.insert(id);
            return;
        };
        let line = self.regions.find(question.space, question.place).cloned();
        let node = line
            .as_ref()
            .and_then(|line| RegionMap::node_for(line, question.tries.failed));
        let (Some(line), Some(mut node)) = (line, node) else {
            self.want_map();
            return self.pause(id);
        };
        if question.may_be_coming(&self.questions.flights, node, now) {
            question.tries.failed = Some(node);
            return self.pause(id);
        }
        if self.questions.is_reliable && question.space == Space::Data {
            match self.transfer_target(id, &line) {
                Some(leader) => node = leader,
                None => return self.hold(id, &line),
            }
        }
        let renewal = self.questions.renewal_for(id, line.group, live.renewal);
        let question = self.questions.open.get_mut(&id).expect("found above");
        let count = self.questions.in_flight.entry(line.group).or_insert(0);
        // Others may wait for what a mount gives back, and this mount for them.
        if *count >= IN_FLIGHT_PER_REGION && !question.body.gives_back() {
            let crowd = self.questions.crowded.entry(line.group).or_default();
            crowd.push_back(id);
            return;
        }
        *count += 1;
        self.questions.last += 1;
        let message = MessageId(self.questions.last);
        let wait = if is_patient(&question.body) {
            REQUEST_DEADLINE
        } else {
            self.links.timeout(node, CLIENT_RETRY)
        };
        if question.tries.messages.len() > MESSAGES_KEPT {
            let (first, flights) = (question.tries.messages[0], &self.questions.flights);
            question
                .tries
                .messages
                .retain(|it| *it == first || flights.contains_key(it));
        }
        question.tries.counted = Some(line.group);
        question.tries.messages.push(message);
        question.tries.wake = now + wait;
        self.timers.set(now + wait, Wake::Question(id));
        let header = Header {
            group: line.group,
            epoch: line.epoch,
            session: live.id,
            renewal,
            slot: question.slot,
            seen: self.caches.seen,
            aside: self.views.aside(&question.aside),
        };
        let request = Request {
            header,
            body: question.body.clone(),
        };
        let payload = question.payload.clone();
        let flight = Flight {
            question: id,
            node,
            group: line.group,
            epoch: line.epoch,
            places: line.places,
            sent: now,
            renewal,
        };
        self.questions.flights.insert(message, flight);
        self.out.push_back(Output::Send {
            message,
            node,
            request,
            payload,
        });
    }

    /// Tries again after a pause that grows, with jitter.
    fn pause(&mut self, id: QuestionId) {
        let spread = self.rng.below(1000);
        self.questions.uncount(id);
        let Some(question) = self.questions.open.get_mut(&id) else {
            return;
        };
        let longest = (PAUSE_MIN * (1 << question.tries.attempt.min(6))).min(PAUSE_MAX);
        question.tries.attempt += 1;
        let half = longest / 2;
        let pause = half + half * u32::try_from(spread).expect("below 1000") / 1000;
        question.tries.wake = self.now.mono + pause;
        self.timers.set(question.tries.wake, Wake::Question(id));
    }

    /// A question's time has come: its message got no answer, or its pause is over, or its deadline is reached.
    pub(super) fn wake_question(&mut self, id: QuestionId) {
        if self.expire(id) {
            return;
        }
        let now = self.now.mono;
        let Some(question) = self.questions.open.get_mut(&id) else {
            return;
        };
        let waits = question.awaits_slot()
            || question.tries.awaits_window
            || self.questions.parked.contains(&id)
            || self
                .questions
                .crowded
                .values()
                .any(|crowd| crowd.contains(&id));
        if now < question.tries.wake || waits {
            return;
        }
        let is_probed = self.questions.is_reliable && question.space == Space::Data;
        if question.tries.counted.is_some() && !is_probed {
            let last = question.tries.messages.last();
            let node = last.and_then(|message| self.questions.flights.get(message));
            question.tries.failed = node.map(|flight| flight.node);
            question.tries.silent = question.tries.failed;
            question.tries.attempt += 1;
            self.want_map();
            self.repeat(id);
        }
        self.questions.ready.push_back(id);
    }

    /// What happens to a slotted operation before its repetition: nothing (P6).
    fn repeat(&mut self, id: QuestionId) {
        if planted!("slot_reused_early")
            && let Some(question) = self.questions.open.get_mut(&id)
            && let Some(slot) = question.slot
        {
            question.slot = Some(self.slots.advance(slot.slot));
        }
    }

    pub(super) fn undelivered(&mut self, message: MessageId) {
        if self.frame_undelivered(message) || self.probe_ended(message, None) {
            return;
        }
        let Some(flight) = self.questions.flights.remove(&message) else {
            return;
        };
        let id = flight.question;
        self.questions.probes.refute(flight.group, flight.node);
        if let Some(question) = self.questions.open.get_mut(&id)
            && question.tries.messages.last() == Some(&message)
        {
            question.tries.failed = Some(flight.node);
            // All replicas that this mount knows may be gone by now.
            self.want_map();
            self.repeat(id);
            self.pause(id);
        }
    }

    pub(super) fn answered(&mut self, message: MessageId, answer: Answer, payload: Bytes) {
        if self.probe_ended(message, Some(&answer)) {
            return;
        }
        let Some(flight) = self.questions.flights.remove(&message) else {
            return;
        };
        let id = flight.question;
        if !self.questions.open.contains_key(&id) {
            return;
        }
        let (answer, views) = answer.and_its_views();
        if self.questions.open[&id].space == Space::Data {
            let replica = (flight.group, flight.node);
            self.questions
                .learn_leader(self.now.mono, replica, Some(&answer));
        }
        if let Answer::Refused(refusal) = answer {
            self.note_holder_progress(id, payload);
            let latest = self.questions.open[&id].tries.messages.last() == Some(&message);
            return self.refused(id, message, flight, refusal, latest);
        }
        let route = flight.route(message, payload);
        self.regions.served_by(flight.group, flight.node);
        if wants_lease(&self.questions.open[&id].body) {
            self.leased_from(&route);
        }
        self.finish(id, answer, Some((route, views)));
    }

    fn refused(
        &mut self,
        id: QuestionId,
        message: MessageId,
        flight: Flight,
        refusal: Refusal,
        latest: bool,
    ) {
        let now = self.now.mono;
        let question = self.questions.open.get_mut(&id).expect("the caller looked");
        match refusal {
            Refusal::Fenced | Refusal::NoLease | Refusal::Changed => {
                let route = flight.route(message, Bytes::new());
                return self.finish(id, Answer::Refused(refusal), Some((route, None)));
            }
            Refusal::SessionEnded => return self.session_over_for(id),
            Refusal::OldSequence => return,
            Refusal::NotLeader { leader } => {
                // Who has just been silent is perhaps gone, whoever has not noticed yet.
                let leader = leader
                    .map(|(node, _)| node)
                    .filter(|node| question.tries.silent != Some(*node));
                question.tries.failed = match leader {
                    Some(node) if node != flight.node => None,
                    _ => Some(flight.node),
                };
                let at_once = question.tries.failed.is_none() && question.tries.attempt < 3;
                if latest && at_once {
                    question.tries.attempt += 1;
                    self.questions.ready.push_back(id);
                }
                self.regions.mend_leader(flight.group, leader);
                self.doubt(flight.group, flight.node);
                if latest && at_once {
                    return;
                }
            }
            Refusal::Epoch { epoch, places } => {
                self.regions.mend_epoch(flight.group, epoch, places);
                return self.redirected(id, latest);
            }
            Refusal::Split(split) => {
                self.regions.mend_split(flight.group, flight.node, &split);
                self.follow_splits();
                return self.redirected(id, latest);
            }
            Refusal::NoRegion => {
                question.tries.failed = Some(flight.node);
                self.want_map();
            }
            Refusal::Renewal => self.renew_soon(),
            Refusal::Busy => {}
            Refusal::ReserveOnly => {
                question.tries.messages.retain(|sent| *sent != message);
                let since = *question.tries.no_room_since.get_or_insert(now);
                // Nothing else is on its way: it was not carried out and never will be. Or it was refused for long.
                let alone = question.tries.messages.is_empty();
                if latest && (alone || now.since(since) >= NO_ROOM_PATIENCE) {
                    return self.give_up(id);
                }
            }
            Refusal::Unavailable(_) => question.tries.failed = Some(flight.node),
        }
        if latest {
            self.pause(id);
        }
    }

    fn session_over_for(&mut self, id: QuestionId) {
        if self.session.live().is_some() {
            return self.session_over();
        }
        self.questions.ready.push_back(id);
    }

    /// The session is over: operations in its slots have unknown outcomes that can't be learnt any more. All else is asked
    /// anew under the next session. What is still said to this one, a lease or once more its end, says nothing to that.
    pub(super) fn leave_session(&mut self) {
        if !planted!("old_session_answered") {
            self.questions.flights.clear();
        }
        let asked = self.questions.open.iter();
        let asked = asked.filter(|(_, question)| question.tries.counted.is_some());
        self.questions.ready.extend(asked.map(|(id, _)| *id));
        let slotted: Vec<QuestionId> = self
            .questions
            .open
            .iter()
            .filter(|(_, question)| question.slot.is_some())
            .map(|(id, _)| *id)
            .collect();
        for id in slotted {
            self.finish(id, Answer::Meta(Err(FsError::Io)), None);
        }
    }

    /// What a file's job still asks for is not wanted any more: the job ends.
    pub(super) fn give_up_job(&mut self, ino: Ino) {
        let asked = self.questions.open.iter();
        let asked = asked.filter(|(_, question)| matches!(question.owner, Owner::Job(of) | Owner::Batch(of, _) if of == ino));
        let asked: Vec<QuestionId> = asked.map(|(id, _)| *id).collect();
        for id in asked {
            self.give_up(id);
        }
    }

    fn give_up(&mut self, id: QuestionId) {
        let question = &self.questions.open[&id];
        let error = if question.tries.no_room_since.is_some() {
            FsError::NoSpace
        } else {
            FsError::Io
        };
        let answer = match question.space {
            Space::Meta => Answer::Meta(Err(error)),
            Space::Data => Answer::Data(Err(error)),
        };
        self.finish(id, answer, None);
    }

    fn finish(
        &mut self,
        id: QuestionId,
        answer: Answer,
        came: Option<(Route, Option<request::Views>)>,
    ) {
        self.questions.uncount(id);
        let Some(question) = self.questions.open.remove(&id) else {
            return;
        };
        let route = self.settle_views(&question, &answer, came);
        if let Some(bytes) = question.bulk_bytes() {
            let window = self.questions.window(question.slotted);
            window.release(id);
            if question.tries.awaits_window {
                window.cancel(id);
            } else if let (Some(route), Answer::Data(Ok(_))) = (&route, &answer) {
                window.completed(self.now.mono, route.sent, bytes);
            }
        }
        self.timers.unset(question.tries.wake, Wake::Question(id));
        if let Some(deadline) = question.tries.deadline {
            self.timers.unset(deadline, Wake::Question(id));
        }
        for message in &question.tries.messages {
            self.questions.flights.remove(message);
        }
        self.questions.parked.remove(&id);
        for crowd in self.questions.crowded.values_mut() {
            crowd.retain(|other| *other != id);
        }
        if let Some(slot) = question.slot {
            self.slot_is_free(slot.slot, route.is_some());
        }
        if let Answer::Meta(Ok(reply)) = &answer {
            self.caches.learn_reply(reply);
        }
        if let RequestBody::MetaOp(MetaOp::SetLock {
            ino,
            delegate: Some(wish),
            ..
        }) = question.body
        {
            self.wish_over(ino, wish, &answer);
        }
        self.deliver(question.owner, answer, route);
    }

    /// What the answer says of views, and what a change that has ended, or was given up, makes of them.
    fn settle_views(
        &mut self,
        question: &Question,
        answer: &Answer,
        came: Option<(Route, Option<request::Views>)>,
    ) -> Option<Route> {
        let aside = &question.aside;
        self.views.take_back(aside);
        // What was refused is in no slot: another copy of the question may still be carried out.
        let once = question.tries.messages.len() <= 1;
        let over = came.is_some() && (once || !matches!(answer, Answer::Refused(_)));
        let last = self.questions.last_message();
        let route = came.map(|(route, views)| {
            if let Some(views) = views {
                self.learn_views(&route, views);
            }
            route
        });
        if !over && !aside.is_empty() && !planted!("given_up_change_forgotten") {
            self.views.forget_all(last);
        }
        self.views.changed(aside, last);
        route
    }
}

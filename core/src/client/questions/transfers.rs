//! Sending reads and writes of file data: applies flow control ([`super::window`]) and failover by probing
//! ([`super::probes`]) to requests.

use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;

use super::probes::Probe;
use super::window::{BULK_BYTES_MIN, Window};
use super::{Question, QuestionId, Questions};
use crate::client::Client;
use crate::client::port::{MessageId, Output, RegionLine};
use crate::client::timers::Wake;
use crate::ids::{GroupId, NodeId, Renewal, SessionId};
use crate::limits::CLIENT_RETRY;
use crate::planted;
use crate::request::{Answer, Aside, DataQuery, Header, Refusal, Request, RequestBody, Space};
use crate::time::Instant;

/// A request is repeated on a live connection only after this long without any progress: the node has dropped it.
const DROPPED_AFTER: Duration = Duration::from_secs(60);

impl Question {
    /// The bytes that it moves, if it is subject to flow control.
    pub(super) fn bulk_bytes(&self) -> Option<usize> {
        let mut bytes = self.payload.len();
        if let RequestBody::DataQuery(DataQuery::Read { len, .. }) = self.body {
            bytes = len as usize;
        }
        (bytes >= BULK_BYTES_MIN).then_some(bytes)
    }
}

impl Questions {
    pub(super) const fn window(&mut self, is_write: bool) -> &mut Window {
        if is_write {
            &mut self.writes
        } else {
            &mut self.reads
        }
    }

    /// The limit on dirty bytes that follows from the measured commit rate.
    pub(in super::super) fn buffer_limit(&self) -> usize {
        self.writes.buffer_limit()
    }

    /// Whether writes are waiting for the window.
    pub(in super::super) fn is_congested(&self) -> bool {
        self.writes.is_full()
    }

    /// The renewal number to send. A small request overtakes bulk writes, and a newer number in it would make the leader
    /// refuse those as too old (P8).
    pub(super) fn renewal_for(&self, id: QuestionId, group: GroupId, current: Renewal) -> Renewal {
        let question = &self.open[&id];
        let overtakes = question.space == Space::Data && question.payload.len() < BULK_BYTES_MIN;
        if !overtakes || question.tries.attempt > 0 {
            return current;
        }
        let last_flight = |id| self.flights.get(self.open.get(&id)?.tries.messages.last()?);
        let overtaken = self.writes.admitted().filter_map(last_flight);
        overtaken
            .filter(|flight| flight.group == group)
            .fold(current, |oldest, flight| oldest.min(flight.renewal))
    }

    /// Learns who leads from a replica's response; `None` if the connection failed. Returns the leader, if one is named.
    pub(super) fn learn_leader(
        &mut self,
        now: Instant,
        (group, node): (GroupId, NodeId),
        answer: Option<&Answer>,
    ) -> Option<NodeId> {
        match answer {
            Some(Answer::Refused(Refusal::NotLeader { leader })) => {
                self.probes.refute(group, node);
                let leader = leader.map(|(leader, _)| leader);
                leader.filter(|leader| self.probes.hint(now, group, *leader))
            }
            None | Some(Answer::Refused(Refusal::NoRegion | Refusal::Unavailable(_))) => {
                self.probes.refute(group, node);
                None
            }
            Some(_) => {
                self.probes.confirm(now, group, node);
                Some(node)
            }
        }
    }
}

impl Client {
    /// Starts the transfers that fit their window.
    pub(super) fn admit_transfers(&mut self) {
        for is_write in [false, true] {
            while let Some(id) = self.questions.window(is_write).admit() {
                let progress = self.questions.window(is_write).last_completion();
                if let Some(question) = self.questions.open.get_mut(&id) {
                    question.tries.progress = progress;
                }
                self.begin_question(id);
            }
        }
    }

    /// The node to send a data request to, unless it has to be held.
    pub(super) fn transfer_target(&self, id: QuestionId, line: &RegionLine) -> Option<NodeId> {
        let (now, leader) = (self.now.mono, line.leader?);
        let question = &self.questions.open[&id];
        let messages = &question.tries.messages;
        let mut flights = messages
            .iter()
            .filter_map(|it| self.questions.flights.get(it));
        let is_pending = flights.any(|flight| {
            (flight.group, flight.node) == (line.group, leader)
                && now.since(flight.sent.max(self.last_progress(question))) < DROPPED_AFTER
        });
        if is_pending && !planted!("payload_resent") {
            return None;
        }
        let is_cheap = messages.is_empty() && question.payload.len() < BULK_BYTES_MIN;
        (is_cheap || self.questions.probes.leads(now, line.group, leader)).then_some(leader)
    }

    /// Holds a request until there is news of its region's leader.
    pub(super) fn hold(&mut self, id: QuestionId, line: &RegionLine) {
        if let Some(question) = self.questions.open.get_mut(&id) {
            self.timers.unset(question.tries.wake, Wake::Question(id));
            question.tries.held = Some(line.group);
            question.tries.wake = self.now.mono + CLIENT_RETRY;
            self.timers.set(question.tries.wake, Wake::Question(id));
            // It may have coincided with the wake-up that was just removed.
            if let Some(deadline) = question.tries.deadline {
                self.timers.set(deadline, Wake::Question(id));
            }
        }
        if !self.questions.probes.is_probing(line.group) {
            self.send_probes(line);
        }
    }

    /// Sends the next round of probes, if any request is still held.
    pub(in super::super) fn drive_probes(&mut self, group: GroupId) {
        let now = self.now.mono;
        let questions = &mut self.questions;
        let line_of = |question: &Question| {
            let line = self.regions.find(question.space, question.place);
            line.filter(|line| line.group == group)
        };
        if questions.probes.is_unavailable(now, group) {
            // Its requests move no bytes, and must not block those of other regions.
            for (id, _) in questions
                .open
                .iter()
                .filter(|(_, it)| line_of(it).is_some())
            {
                questions.reads.release(*id);
                questions.writes.release(*id);
            }
        }
        let mut held = questions
            .open
            .values()
            .filter(|it| it.tries.held == Some(group));
        let Some(line) = held.find_map(line_of).cloned() else {
            questions.probes.stop(group);
            return questions.try_parked();
        };
        if questions.probes.unconfirmed_for(now, group)
            >= self.links.longest_timeout(super::PAUSE_MAX)
        {
            // The replicas may have moved.
            self.want_map();
        }
        self.send_probes(&line);
    }

    fn send_probes(&mut self, line: &RegionLine) {
        let (sent, group) = (self.now.mono, line.group);
        let next = self.questions.probes.begin_round(sent, group);
        self.timers.set(next, Wake::Probe(group));
        // Outside the mount's session: see `renewal_for`.
        let header = Header {
            group,
            epoch: line.epoch,
            session: SessionId::CLUSTER,
            renewal: Renewal(0),
            slot: None,
            seen: self.caches.seen,
            aside: Aside::default(),
        };
        let body = RequestBody::DataQuery(DataQuery::Verify { chunks: Vec::new() });
        let request = Request { header, body };
        for node in line.replicas.iter().map(|it| it.node).chain(line.leader) {
            let message = self.questions.fresh_message();
            if self
                .questions
                .probes
                .try_send(message, Probe { group, node, sent })
            {
                self.out.push_back(Output::Send {
                    message,
                    node,
                    request: request.clone(),
                    payload: Bytes::new(),
                });
            }
        }
    }

    /// Handles the outcome of a message if it was a probe, and returns whether it was.
    pub(super) fn probe_ended(&mut self, message: MessageId, answer: Option<&Answer>) -> bool {
        let questions = &mut self.questions;
        let Some(Probe { group, node, .. }) = questions.probes.take(message) else {
            return false;
        };
        if let Some(leader) = questions.learn_leader(self.now.mono, (group, node), answer) {
            self.regions.served_by(group, leader);
            let held = questions
                .open
                .iter()
                .filter(|(_, it)| it.tries.held == Some(group));
            questions.ready.extend(held.map(|(id, _)| *id));
            questions.try_parked();
        }
        true
    }
}

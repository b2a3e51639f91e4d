//! Drives the regions' leaders on the toy consensus: proposals, read indexes, responses, requests to other regions and
//! timers.

use std::time::Duration;

use bytes::Bytes;
use polyfs_region::leader::port::{Asker, Input, Output, Token};
use polyfs_region::leader::{Config, Leader};
use polyfs_region::{self as region, replica_read};
use polyfs_schema::ids::{GroupId, NodeId, Renewal, SessionId};
use polyfs_schema::limits::CLIENT_RETRY;
use polyfs_schema::place::{Place, Places};
use polyfs_schema::request::{
    Answer, Aside, Assertion, DataOp, Header, Recall, RecallKind, Refusal, Request, RequestBody,
    Space,
};
use polyfs_schema::time::Timestamp;
use polyfs_schema::txn::TxnReply;
use rand::{Rng as _, RngExt as _};

use super::consensus::{Proposal, Reign};
use super::events::{Event, Origin, Timer};
use super::router::{From, REDIRECT_PAUSE, REDIRECTS, TRIES, Wants};
use super::trace::Party;
use super::world::World;
use crate::history::ClientId;

impl World {
    pub(super) fn request_arrives(
        &mut self,
        node: NodeId,
        origin: Origin,
        request: Request,
        payload: Bytes,
    ) {
        if !self.reachable(node) {
            return;
        }
        if self.script.is_some() && matches!(origin, Origin::Client(..)) {
            self.asked.push((request.clone(), payload.clone()));
        }
        let group = request.header.group;
        if !self.groups[&group].replicas.contains_key(&node) {
            return self.send_answer(
                node,
                origin,
                Answer::Refused(Refusal::NoRegion),
                Bytes::new(),
            );
        }
        if request.body.is_replica_read() {
            let replica = &self.groups[&group].replicas[&node];
            let read = replica_read::serve(&replica.state, replica.applied_entry(), None, &request);
            if let Some(bytes) = read.expect("memory does not fail") {
                self.mark(match self.leads(group, node) {
                    true => "read without a round",
                    false => "read served by a follower",
                });
                return self.send_answer(node, origin, replica_read::SERVED, bytes);
            }
            self.mark("read position refused");
        }
        if !self.leads(group, node) {
            let leader = self.groups.get(&group).and_then(|group| group.leader);
            let leader = leader
                .filter(|leader| *leader != node)
                .map(|leader| (leader, self.groups[&group].replicas[&leader].id));
            let refusal = Refusal::NotLeader { leader };
            return self.send_answer(node, origin, Answer::Refused(refusal), Bytes::new());
        }
        let asker = self.askers.entry((group, node)).or_default().add(origin);
        let replica = &self.groups[&group].replicas[&node];
        let leads = replica.term == self.groups[&group].term;
        let is_stale = leads && request.header.epoch != replica.epoch();
        self.give(
            group,
            node,
            Input::Request {
                asker,
                request,
                payload,
            },
        );
        if is_stale {
            self.mark("request of another epoch");
            assert!(
                self.take_asker(group, node, asker).is_none(),
                "a request that names another epoch was not answered at once (P5)"
            );
        }
    }

    pub(super) fn lease_frame_arrives(
        &mut self,
        node: NodeId,
        client: ClientId,
        message: polyfs_client::port::MessageId,
        session: SessionId,
        renewal: Renewal,
        assertions: Vec<Assertion>,
    ) {
        if !self.reachable(node) {
            return;
        }
        let led: Vec<GroupId> = self
            .groups
            .keys()
            .copied()
            .filter(|group| self.leads(*group, node))
            .collect();
        let frame = self
            .clients
            .get_mut(&client)
            .expect("a known client")
            .frame(message, node, led.len());
        if frame {
            let delay = self.delay();
            self.schedule.after(
                delay,
                Event::LeasesRenewed {
                    client,
                    message,
                    node,
                    by: Vec::new(),
                },
            );
        }
        for group in led {
            let to_it = |assertion: &&Assertion| assertion.to.group == group;
            let assertion = assertions.iter().find(to_it).cloned();
            let origin = Origin::Lease(client, message);
            let asker = self.askers.entry((group, node)).or_default().add(origin);
            self.give(
                group,
                node,
                Input::Renew {
                    asker,
                    session,
                    renewal,
                    assertion,
                },
            );
        }
    }

    pub(super) fn leads(&self, group: GroupId, node: NodeId) -> bool {
        let replica = self
            .groups
            .get(&group)
            .and_then(|group| group.replicas.get(&node));
        replica.is_some_and(|replica| replica.leader.is_some())
    }

    /// Passes one input to a leader, and executes its outputs.
    pub(super) fn give(&mut self, group: GroupId, node: NodeId, input: Input) {
        let now = self.now();
        let replica = self
            .groups
            .get_mut(&group)
            .and_then(|group| group.replicas.get_mut(&node))
            .expect("a known replica");
        let (term, index) = replica.applied_entry();
        let Some(leader) = &mut replica.leader else {
            return;
        };
        let snapshots = self.snapshots.as_ref();
        let is_excused = snapshots.is_some_and(|it| it.awaits_only_unmounted(leader));
        leader.set_applied(term, index);
        leader
            .handle_input(now, &replica.state, input.clone())
            .expect("memory does not fail");
        self.drain(group, node, (!is_excused).then_some(&input));
        super::snapshots::start_source_reads(self, group, node);
    }

    fn drain(&mut self, group: GroupId, node: NodeId, after: Option<&Input>) {
        loop {
            let replica = self.groups.get_mut(&group).expect("a known group");
            let replica = replica.replicas.get_mut(&node).expect("a known replica");
            let reign = replica.reign();
            let Some(leader) = &mut replica.leader else {
                return;
            };
            let Some(output) = leader.poll_output() else {
                if let Some((at, _)) = leader.poll_timeout() {
                    self.schedule.arm(Timer::Leader(group, node), at.0);
                }
                return;
            };
            if let (Some(input), Output::Propose { command, .. }) = (after, &output)
                && let Some(mark) = super::marks::of_released(input, &command.body)
            {
                self.mark(mark);
            }
            self.carry_out(
                From {
                    group,
                    node,
                    reign,
                    token: Token(0),
                },
                output,
            );
        }
    }

    fn carry_out(&mut self, from: From, output: Output) {
        let From {
            group, node, reign, ..
        } = from;
        match output {
            Output::Propose {
                token,
                command,
                payload,
            } => {
                let proposal = Proposal { command, payload };
                let delay = self.delay();
                self.schedule.after(
                    delay,
                    Event::Proposed {
                        group,
                        node,
                        reign,
                        token,
                        proposal,
                    },
                );
            }
            Output::ReadIndex { token } => {
                let delay = self.delay();
                self.schedule.after(
                    delay,
                    Event::ReadIndex {
                        group,
                        node,
                        reign,
                        token,
                    },
                );
            }
            Output::Answer {
                asker,
                answer,
                payload,
            } => {
                if let Some(origin) = self.take_asker(group, node, asker) {
                    self.send_answer(node, origin, answer, payload);
                }
            }
            Output::Renewed { asker, renewed } => {
                if let Some(Origin::Lease(client, message)) = self.take_asker(group, node, asker) {
                    self.lease_part(client, message, node, renewed);
                }
            }
            Output::AskTxn {
                token,
                places,
                request,
            } => {
                self.ask_all(From { token, ..from }, places, &RequestBody::Txn(request));
            }
            Output::AskQuery {
                token,
                place,
                query,
            } => {
                let open = vec![(only(place), RequestBody::MetaQuery(query))];
                self.ask(From { token, ..from }, Wants::Query, Space::Meta, open);
            }
            Output::DeleteChunks { token, chunks } => {
                let leader = self.groups[&group].replicas[&node].leader.as_ref();
                let eras = leader.expect("only a leader has outputs").deletion_eras();
                let delete = |chunk| {
                    let op = DataOp::delete(vec![chunk], eras);
                    (only(chunk.place()), RequestBody::DataOp(op))
                };
                let open = chunks.into_iter().map(delete).collect();
                self.ask(From { token, ..from }, Wants::Deleted, Space::Data, open);
            }
            Output::AskOpen { session, inos } => {
                if let Some(client) = self.master.client_of(session)
                    && !self.is_lost(Party::Node(node), Some(Party::Mount(client)), &inos)
                {
                    let delay = self.delay();
                    self.schedule.after(delay, Event::AskOpen { client, inos });
                }
            }
            Output::Recall { session, recall } => self.send_recall(node, session, recall),
        }
    }

    /// A recall may be lost with its connection while the session continues on another. View recalls are repeated with
    /// the next renewal, and others when a waiting request is retried.
    fn send_recall(&mut self, node: NodeId, session: SessionId, recall: Recall) {
        let to = self.master.client_of(session).map(Party::Mount);
        let lost = self.is_lost(Party::Node(node), to, &recall);
        if lost {
            self.mark(match recall.want {
                RecallKind::Directory => "recall of a directory lost",
                RecallKind::Locks => "recall of locks lost",
                RecallKind::News => "news lost",
                RecallKind::Writers => "question about writers lost",
                RecallKind::LockFreed => "notice of a freed lock lost",
                RecallKind::View => "recall of a view lost",
                RecallKind::Flush => "recall of a flush lost",
                RecallKind::Share | RecallKind::Release => "recall of a lease lost",
            });
        }
        if let Some(client) = self.master.client_of(session)
            && !lost
        {
            let delay = self.delay();
            let event = Event::Recall {
                client,
                node,
                recall,
            };
            self.schedule.after(delay, event);
        }
    }

    fn take_asker(&mut self, group: GroupId, node: NodeId, asker: Asker) -> Option<Origin> {
        self.askers
            .get_mut(&(group, node))
            .and_then(|askers| askers.take(asker))
    }

    pub(super) fn send_answer(
        &mut self,
        node: NodeId,
        origin: Origin,
        answer: Answer,
        payload: Bytes,
    ) {
        let to = self.party(origin);
        if self.reachable(node) && !self.is_lost(Party::Node(node), to, &answer) {
            let delay = self.delay();
            self.schedule.after(
                delay,
                Event::Answer {
                    node,
                    origin,
                    answer,
                    payload,
                },
            );
        }
    }

    pub(super) fn proposed(
        &mut self,
        group: GroupId,
        node: NodeId,
        reign: Reign,
        token: Token,
        proposal: Proposal,
    ) {
        self.splits.note_salt(&proposal.command.body);
        let here = Party::Node(node);
        let lost = !self.reachable(node) || self.is_lost(here, Some(here), &proposal.command.body);
        let committed = !lost
            && self
                .groups
                .get_mut(&group)
                .expect("a known group")
                .propose(reign, token, proposal);
        if committed {
            self.confirm(group);
            let nodes: Vec<NodeId> = self.groups[&group].replicas.keys().copied().collect();
            for node in nodes {
                let delay = self.delay();
                self.schedule.after(delay, Event::Apply { group, node });
            }
        } else if self.groups[&group].replicas[&node].reign() == reign {
            self.give(group, node, Input::Unknown { token });
        }
    }

    pub(super) fn read_index(&mut self, group: GroupId, node: NodeId, reign: Reign, token: Token) {
        let confirmed = self.reachable(node) && self.groups[&group].term == reign.term;
        let committed = self.groups[&group].committed();
        let replica = self.groups.get_mut(&group).expect("a known group");
        let replica = replica.replicas.get_mut(&node).expect("a known replica");
        if replica.reign() != reign {
            return;
        }
        if confirmed {
            replica.reads.push((committed, token));
            self.confirm(group);
            self.serve_reads(group, node);
        } else {
            self.give(group, node, Input::ReadFailed { token });
        }
    }

    /// Records that a quorum has acknowledged the leader.
    fn confirm(&mut self, group: GroupId) {
        let now = self.now().mono;
        self.groups
            .get_mut(&group)
            .expect("a known group")
            .confirmed = now;
    }

    fn serve_reads(&mut self, group: GroupId, node: NodeId) {
        loop {
            let replica = self.groups.get_mut(&group).expect("a known group");
            let replica = replica.replicas.get_mut(&node).expect("a known replica");
            let applied = replica.applied;
            let Some(ready) = replica
                .reads
                .iter()
                .position(|(index, _)| *index <= applied)
            else {
                return;
            };
            let (_, token) = replica.reads.remove(ready);
            self.give(group, node, Input::ReadReady { token });
        }
    }

    pub(super) fn apply(&mut self, group: GroupId, node: NodeId) {
        if self.down.contains(&node) {
            return;
        }
        // Sometimes a replica lags.
        let entries = if self.random.random_ratio(1, 8) {
            1
        } else {
            usize::MAX
        };
        let applying = self.groups.get_mut(&group).expect("a known group");
        let yielded = applying.apply(node, entries);
        for mark in std::mem::take(&mut applying.reader.found) {
            self.mark(mark);
        }
        self.give_births(group, node);
        let outlived = self.drop_outlived(group, node);
        for entry in yielded {
            let input = Input::Applied {
                token: entry.token,
                applied: entry.applied,
            };
            self.give(group, node, input);
        }
        self.begin_leading(group, node, outlived);
        self.serve_reads(group, node);
        let behind = self.groups[&group].replicas[&node].applied < self.groups[&group].committed();
        if behind {
            let delay = self.delay();
            self.schedule.after(delay, Event::Apply { group, node });
        }
    }

    /// Replaces the leader of a region that was split with a new one in the same term, and refuses its waiting
    /// requests. Returns whether it did.
    fn drop_outlived(&mut self, group: GroupId, node: NodeId) -> bool {
        let replica = self.groups.get_mut(&group).expect("a known group");
        let replica = replica.replicas.get_mut(&node).expect("a known replica");
        let state = &replica.state;
        let is_outlived =
            |leader: &mut Leader| leader.is_outlived(state).expect("memory does not fail");
        if replica.leader.take_if(is_outlived).is_none() {
            return false;
        }
        replica.reads.clear();
        replica.leads_from = Some(0);
        let leader = Some((node, replica.id));
        for origin in self.askers.entry((group, node)).or_default().take_all() {
            if let Origin::Lease(client, message) = origin {
                self.lease_part(client, message, node, None);
            } else {
                let refusal = Answer::Refused(Refusal::NotLeader { leader });
                self.send_answer(node, origin, refusal, Bytes::new());
            }
        }
        true
    }

    fn begin_leading(&mut self, group: GroupId, node: NodeId, after_split: bool) {
        let (now, seed) = (self.now(), self.random.next_u64());
        let vacancy = match after_split {
            true => Duration::ZERO,
            false => now.mono.since(self.groups[&group].confirmed),
        };
        let replica = self.groups.get_mut(&group).expect("a known group");
        let replica = replica.replicas.get_mut(&node).expect("a known replica");
        if replica.leads_from.is_none_or(|from| replica.applied < from) {
            return;
        }
        replica.leads_from = None;
        replica.led_under = replica.epoch();
        let config = Config {
            group,
            term: replica.term,
            vacancy,
            requests_max: 1000,
        };
        let leader = Leader::new(config, seed, now, &replica.state);
        replica.leader = Some(leader.expect("memory does not fail"));
        self.drain(group, node, None);
    }

    /// A replica learns of the newest term, and steps down if it led an older one.
    pub(super) fn learn_term(&mut self, group: GroupId, node: NodeId) {
        if !self.reachable(node) {
            return;
        }
        let term = self.groups[&group].term;
        let replica = self.groups.get_mut(&group).expect("a known group");
        let replica = replica.replicas.get_mut(&node).expect("a known replica");
        if replica.term < term {
            replica.term = term;
            replica.leader = None;
            replica.reads.clear();
            self.askers.remove(&(group, node));
        }
    }

    pub(super) fn leader_tick(&mut self, group: GroupId, node: NodeId) {
        self.schedule.fired(Timer::Leader(group, node));
        self.give(group, node, Input::Tick);
    }

    /// Notifies the metadata regions of ended sessions, until each has logged the end.
    pub(super) fn end_sessions(&mut self) {
        for session in self.master.ending.clone() {
            let mut open = false;
            for id in self.groups.keys().copied().collect::<Vec<_>>() {
                let group = &self.groups[&id];
                let knows = |replica: &super::consensus::Replica| {
                    region::session::may_forget(&replica.state, session)
                        .expect("memory does not fail")
                };
                if self.space(id) == Space::Data || group.replicas.values().any(knows) {
                    continue;
                }
                open = true;
                let delegated = |replica: &super::consensus::Replica| {
                    let inos = region::delegated_to(&replica.state, session);
                    !inos.expect("memory does not fail").is_empty()
                };
                let delegated = group.replicas.values().any(delegated);
                if let Some(node) = group.leader.filter(|node| self.reachable(*node)) {
                    if delegated {
                        self.mark("session ended with locks delegated");
                    }
                    self.give(id, node, Input::SessionOver { session });
                }
            }
            if !open {
                self.master.ending.remove(&session);
                self.mark("session ended");
            }
        }
    }

    fn ask(&mut self, from: From, wants: Wants, space: Space, open: Vec<(Places, RequestBody)>) {
        let question = self.router.ask(from, wants, space, open);
        self.router_send(question);
    }

    /// Sends a request in parallel to all metadata regions that hold some of these places.
    fn ask_all(&mut self, from: From, places: Places, body: &RequestBody) {
        let meta = self.lines.iter().filter(|line| line.space == Space::Meta);
        let shares = meta.filter_map(|line| line.places.overlap(places));
        let ask = |share| {
            self.router
                .ask(from, Wants::Txn, Space::Meta, vec![(share, body.clone())])
        };
        let shares: Vec<u64> = shares.map(ask).collect();
        self.router.join(&shares);
        for share in shares {
            self.router_send(share);
        }
    }

    fn router_send(&mut self, id: u64) {
        let Some(question) = self.router.questions.get_mut(&id) else {
            return;
        };
        question.tries += 1;
        let (asker, space) = (question.from.node, question.space);
        let Some((places, body)) = question.open.first().cloned() else {
            return self.router_done(id);
        };
        if question.tries > TRIES + 64 {
            return self.router_give_up(id);
        }
        let line = self
            .lines
            .iter()
            .find(|line| line.space == space && line.places.contains(Place(places.start)));
        let line = line.expect("regions tile the space");
        let (group, epoch) = (line.group, line.epoch);
        // A response under that epoch covers only that range. The rest is requested next.
        if line.places.end < places.end {
            let start = line.places.end;
            question.open[0].0.end = start;
            question
                .open
                .insert(1, (Places { start, ..places }, body.clone()));
        }
        let leader = self.groups[&group].leader;
        let reachable = self.reachable(asker);
        let header = Header {
            group,
            epoch,
            session: SessionId::CLUSTER,
            renewal: Renewal(0),
            slot: None,
            seen: Timestamp::default(),
            aside: Aside::default(),
        };
        if let Some(node) = leader.filter(|node| reachable && self.reachable(*node))
            && !self.is_lost(Party::Node(asker), Some(Party::Node(node)), &body)
        {
            let request = Request { header, body };
            let (origin, payload) = (Origin::Router(id), Bytes::new());
            let delay = self.delay();
            self.schedule.after(
                delay,
                Event::Request {
                    node,
                    origin,
                    request,
                    payload,
                },
            );
        }
        self.schedule
            .after(CLIENT_RETRY, Event::RouterRetry { question: id });
    }

    pub(super) fn router_retry(&mut self, id: u64) {
        let stale = self
            .router
            .questions
            .get(&id)
            .is_some_and(|question| question.tries >= TRIES);
        if stale {
            self.router_give_up(id)
        } else {
            self.router_send(id)
        }
    }

    pub(super) fn router_answered(&mut self, id: u64, answer: Answer) {
        let Some(question) = self.router.questions.get_mut(&id) else {
            return;
        };
        if matches!(answer, Answer::Refused(_)) {
            // Otherwise the scheduled retry resends it.
            if self.config.split_every.is_some() && question.redirects < REDIRECTS {
                question.redirects += 1;
                let question = self.router.go_on(id);
                self.schedule
                    .after(REDIRECT_PAUSE, Event::RouterRetry { question });
            }
            return;
        }
        question.answers.push(answer);
        question.open.remove(0);
        let id = self.router.go_on(id);
        self.router_send(id);
    }

    fn router_give_up(&mut self, id: u64) {
        if let Some(question) = self.router.questions.get_mut(&id) {
            question.answers.clear();
            self.router_done(id);
        }
    }

    fn router_done(&mut self, id: u64) {
        let Some(question) = self.router.end(id) else {
            return;
        };
        let From {
            group,
            node,
            reign,
            token,
        } = question.from;
        let delay = Duration::from_micros(1);
        let event = match question.wants {
            Wants::Query => {
                let answer = question.answers.first().cloned();
                Event::QueryAnswer {
                    group,
                    node,
                    reign,
                    token,
                    answer,
                }
            }
            Wants::Txn | Wants::Deleted => {
                let answer = question.txn_answer();
                Event::TxnAnswer {
                    group,
                    node,
                    reign,
                    token,
                    answer,
                }
            }
        };
        self.schedule.after(delay, event);
    }

    pub(super) fn txn_answered(
        &mut self,
        group: GroupId,
        node: NodeId,
        reign: Reign,
        token: Token,
        answer: Option<TxnReply>,
    ) {
        if self.groups[&group].replicas[&node].reign() == reign {
            self.give(group, node, Input::TxnAnswer { token, answer });
        }
    }

    pub(super) fn query_answered(
        &mut self,
        group: GroupId,
        node: NodeId,
        reign: Reign,
        token: Token,
        answer: Option<Answer>,
    ) {
        if self.groups[&group].replicas[&node].reign() == reign {
            self.give(group, node, Input::QueryAnswer { token, answer });
        }
    }
}

fn only(place: Place) -> Places {
    Places {
        start: place.0,
        end: place.0 + 1,
    }
}

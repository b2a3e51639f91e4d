//! Drives the clients on the toy network, and simulates the programs that use their mounts.
//!
//! Each thread of a mount makes generated calls one after another, and records them in the history.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::kernel_cache::names::Thread;
use polyfs_client::port::{CallId, Input, MessageId, Output};
use polyfs_client::{Client, ClientConfig};
use polyfs_collections::SortedMap;
use polyfs_schema::attr::Attr;
use polyfs_schema::ids::NodeId;
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::level::Levels;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::master_rpc::{MasterRequest, RegionLine};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, Renewed};
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::vfs::{Call, CallContext, Outcome, Reply};
use polyfs_schema::volume::Setting;
use rand::{Rng as _, RngExt as _};

use super::dentries::Dentries;
use super::events::{Event, Origin, Timer};
use super::replay::{Made, Next};
use super::trace::Party;
use super::world::World;
use super::{disk_cache, snapshots};
use crate::generate::Workload;
use crate::history::ClientId;

/// The latency of a call that sends no request.
const AT_ONCE: Duration = Duration::from_nanos(1);

/// A handover that takes longer is abandoned.
const SUSPEND_LIMIT: Duration = Duration::from_secs(3);

/// A call in progress.
struct UnderWay {
    /// Its event number in the history.
    event: usize,
    thread: u32,
    call: Call,
    /// Its start, in simulated nanoseconds.
    since: u64,
}

/// One mount.
pub(super) struct Mount {
    pub(super) client: Client,
    config: ClientConfig,
    /// Present once the mount is up.
    workload: Option<Workload>,
    next_call: u64,
    calls: SortedMap<CallId, UnderWay>,
    /// The lease frames in flight: the node, the number of groups yet to respond, and the renewals so far.
    frames: SortedMap<MessageId, (NodeId, usize, Vec<Renewed>)>,
    /// It has lost uncommitted changes, so some of its calls may return EIO at once.
    pub(super) lost: bool,
    /// The attributes that its kernel caches, and their expiry.
    kept: SortedMap<Ino, (Attr, u64)>,
    dentries: Dentries,
}

impl Mount {
    /// The calls in progress, as text.
    pub(super) fn open_calls(&self) -> impl Iterator<Item = String> {
        self.calls
            .iter()
            .map(|(id, open)| format!("{id:?} {:?} since {}", open.call, open.since))
    }

    pub(super) fn is_at_rest(&self) -> bool {
        self.calls.is_empty()
    }

    /// Whether a read or a partial-page write has locked pages of the inode. The kernel cannot drop those.
    fn locks_pages(&self, inode: Ino) -> bool {
        let mut calls = self.calls.values();
        calls.any(|under_way| {
            matches!(under_way.call, Call::Read { ino, .. } | Call::Write { ino, .. } if ino == inode)
        })
    }

    /// The reply that the kernel gives from its cache, if any.
    fn keeps(&self, call: &Call, now: u64) -> Option<Attr> {
        let attr = |ino: Ino| {
            let (attr, until) = self.kept.get(&ino)?;
            (now < *until).then(|| attr.clone())
        };
        match call {
            Call::GetAttr { ino } => attr(*ino),
            // A walk checks the directory's permissions first.
            Call::Lookup { dir, name } => attr(*dir)
                .and(self.dentries.get(*dir, name, Instant(now)))
                .and_then(attr),
            _ => None,
        }
    }

    /// The next step of a walk through a cached name.
    fn next_of_walk(&self, now: u64) -> Option<Call> {
        let ((dir, name), child) = self.dentries.latest(Instant(now))?;
        let mut stats = [dir, child].into_iter().map(|ino| Call::GetAttr { ino });
        Some(
            stats
                .find(|stat| self.keeps(stat, now).is_none())
                .unwrap_or(Call::Lookup { dir, name }),
        )
    }

    /// Lets the kernel cache the attributes of a reply for as long as allowed.
    fn told(&mut self, call: &Call, outcome: &Outcome, now: Now) {
        if let Call::GetAttr { .. } | Call::Lookup { .. } = call
            && let Ok(Reply::Attr(attr)) = outcome
            && self.dentries.admits(&self.client, attr, now.mono)
        {
            self.keep(attr, now);
        }
        if let Call::Rename { dir, to_dir, .. } = call {
            self.kept.retain(|ino, _| ino != dir && ino != to_dir);
        }
    }

    fn keep(&mut self, attr: &Attr, now: Now) {
        let keep = self.client.keep_attr(now, attr);
        if !keep.is_zero() {
            self.kept
                .insert(attr.ino, (attr.clone(), (now.mono + keep).0));
        }
    }

    /// The history event of a call in progress.
    pub(super) fn event_of(&self, id: CallId) -> Option<usize> {
        self.calls.get(&id).map(|under_way| under_way.event)
    }

    /// Abandons all calls, because the machine has crashed.
    pub(super) fn die(&mut self) {
        self.calls.clear();
    }

    /// Records that a lease frame reached a node that leads `groups` groups. True if there is nothing to confirm.
    pub(super) fn frame(&mut self, message: MessageId, node: NodeId, groups: usize) -> bool {
        self.frames.insert(message, (node, groups, Vec::new()));
        groups == 0
    }
}

impl World {
    pub(super) fn mount(&mut self, id: ClientId) {
        self.mount_tree(id, "default", None);
    }

    pub(super) fn mount_tree(&mut self, id: ClientId, volume: &str, snapshot: Option<&str>) {
        let seed = self.random.next_u64();
        let config = ClientConfig {
            volume: volume.into(),
            read_only: snapshot.is_some(),
            write_back_bytes_max: 1 << 20,
        };
        let mut client = match snapshot {
            Some(name) => Client::at_snapshot(config.clone(), name, seed, self.now()),
            None => Client::new(config.clone(), seed, self.now()),
        };
        client.set_level(Levels::BUILD.newest);
        // Scattered directories need transactions.
        client.scatter_directories(!seed.is_multiple_of(3));
        client.set_local_nodes(vec![NodeId(1 + u64::from(id.0) % self.config.nodes)]);
        client.delegate_locks_from(self.config.delegate_locks_from);
        let mount = Mount {
            client,
            config,
            workload: None,
            next_call: 0,
            calls: SortedMap::new(),
            frames: SortedMap::new(),
            lost: false,
            kept: SortedMap::new(),
            dentries: Dentries::new(),
        };
        self.clients.insert(id, mount);
        disk_cache::attach(self, id);
        self.drain_client(id);
    }

    pub(super) fn happen_to_client(&mut self, event: Event) {
        match event {
            Event::Undelivered { client, message } => {
                self.give_client(client, Input::Undelivered { message });
            }
            Event::LeasesRenewed {
                client,
                message,
                node,
                by,
            } => {
                self.give_client(client, Input::LeasesRenewed { message, node, by });
            }
            Event::Recall {
                client,
                node,
                recall,
            } => {
                self.give_client(client, Input::Recall { node, recall });
            }
            Event::AskOpen { client, inos } => self.give_client(client, Input::AskOpen { inos }),
            Event::Invalidated { client, ino } => {
                let mount = self.clients.get(&client);
                if mount.is_some_and(|mount| mount.locks_pages(ino)) {
                    self.mark("the kernel waited for a call to drop its pages");
                    let delay = self.delay();
                    let again = Event::Invalidated { client, ino };
                    return self.schedule.after(delay, again);
                }
                self.give_client(client, Input::Invalidated { ino });
            }
            Event::Master {
                client,
                message,
                request,
            } => {
                let (now, lines) = (self.schedule.now(), self.lines_now());
                let reply = Some(self.master.answer(now, client, &request, || lines));
                let delay = self.delay();
                self.schedule.after(
                    delay,
                    Event::MasterAnswer {
                        client,
                        message,
                        reply,
                    },
                );
            }
            Event::MasterAnswer {
                client,
                message,
                reply,
            } => {
                let input = match reply {
                    Some(reply) => Input::MasterAnswer { message, reply },
                    None => Input::MasterSilent { message },
                };
                self.give_client(client, input);
            }
            Event::ClientTick { client } => {
                self.schedule.fired(Timer::Client(client));
                disk_cache::complete(self, client);
                self.give_client(client, Input::Tick);
            }
            Event::NextCall { client, thread } => self.next_call(client, thread),
            Event::Ended {
                client,
                id,
                outcome,
            } => self.ended(client, id, outcome),
            event => panic!("{event:?} does not happen to a client"),
        }
    }

    fn lines_now(&self) -> Vec<RegionLine> {
        let mut lines = self.lines.clone();
        for line in &mut lines {
            line.leader = self.groups[&line.group].leader;
        }
        lines
    }

    pub(super) fn answered(&mut self, origin: Origin, answer: Answer, payload: Bytes) {
        match origin {
            Origin::Client(client, message) => {
                let now = self.schedule.now();
                self.stalls.answered((client, message), &answer, now);
                self.give_client(
                    client,
                    Input::Answer {
                        message,
                        answer,
                        payload,
                    },
                );
            }
            Origin::Watcher(_) | Origin::Cluster(_) => {}
            Origin::Router(question) => self.router_answered(question, answer),
            Origin::Lease(..) => panic!("a lease frame is not answered as a request"),
        }
    }

    pub(super) fn lease_part(
        &mut self,
        client: ClientId,
        message: MessageId,
        node: NodeId,
        by: Option<Renewed>,
    ) {
        let mount = self.clients.get_mut(&client).expect("a known client");
        let Some((_, parts, confirmed)) = mount.frames.get_mut(&message) else {
            return;
        };
        *parts -= 1;
        confirmed.extend(by);
        if *parts > 0 {
            return;
        }
        let by = std::mem::take(confirmed);
        mount.frames.remove(&message);
        let (from, to) = (Party::Node(node), Some(Party::Mount(client)));
        if self.reachable(node) && !self.is_lost(from, to, &by) {
            let delay = self.delay();
            self.schedule.after(
                delay,
                Event::LeasesRenewed {
                    client,
                    message,
                    node,
                    by,
                },
            );
        }
    }

    pub(super) fn give_client(&mut self, id: ClientId, input: Input) {
        let now = self.now();
        self.clients
            .get_mut(&id)
            .expect("a known client")
            .client
            .handle_input(now, input);
        self.drain_client(id);
    }

    fn drain_client(&mut self, id: ClientId) {
        let is_recorded = !snapshots::is_guest(self, id);
        loop {
            disk_cache::serve(self, id);
            if is_recorded {
                self.watch_deferral(id);
            }
            let mount = self.clients.get_mut(&id).expect("a known client");
            while let Some(notice) = mount.client.poll_notice() {
                // Other mounts may have read the file without writes that are saved late.
                if notice.loss.is_none() && is_recorded {
                    self.history.lost(id, notice.ino);
                }
            }
            let Some(output) = mount.client.poll_output() else {
                if let Some(Ok(record)) = mount.client.poll_suspended() {
                    self.finish_upgrade(id, &record);
                    continue;
                }
                if let Some((at, _)) = mount.client.poll_timeout() {
                    self.schedule.arm(Timer::Client(id), at.0);
                }
                return;
            };
            if let Some(output) = snapshots::intercept_output(self, id, output) {
                self.carry_out_for(id, output);
            }
        }
    }

    fn carry_out_for(&mut self, client: ClientId, output: Output) {
        let delay = self.delay();
        match output {
            Output::Reply { id, outcome } => {
                self.schedule.after(
                    AT_ONCE,
                    Event::Ended {
                        client,
                        id,
                        outcome,
                    },
                );
            }
            Output::Send {
                message,
                node,
                request,
                payload,
            } => {
                let (from, to) = (Party::Mount(client), Party::Node(node));
                if self.is_lost(from, Some(to), &request.body) {
                    self.may_hear_of_loss(client, message, delay);
                    return;
                }
                self.stalls.sent(client, message, &request.body);
                let origin = Origin::Client(client, message);
                let delay = self.request_delay(from, to, &request.body);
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
            Output::SendMaster { message, request } => {
                self.ask_master(client, message, request, delay);
            }
            Output::RenewLeases {
                message,
                node,
                frame:
                    LeaseFrame {
                        session,
                        renewal,
                        assertions,
                        ..
                    },
            } => {
                let (from, to) = (Party::Mount(client), Some(Party::Node(node)));
                if self.is_lost(from, to, &assertions) {
                    self.may_hear_of_loss(client, message, delay);
                } else {
                    let event = Event::LeaseFrame {
                        node,
                        client,
                        message,
                        session,
                        renewal,
                        assertions,
                    };
                    self.schedule.after(delay, event);
                }
            }
            Output::Invalidate { ino } => {
                let mount = self.clients.get_mut(&client).expect("a known client");
                mount.kept.remove(&ino);
                self.schedule
                    .after(delay, Event::Invalidated { client, ino });
            }
            Output::DropAttr { ino } => {
                let mount = self.clients.get_mut(&client).expect("a known client");
                if mount.kept.remove(&ino).is_some() {
                    self.mark("the kernel dropped what it was told to keep");
                }
            }
            Output::Mounted { root } => self.mounted(client, root, delay),
            Output::Refused { volume } => panic!("there is a volume: {volume:?}"),
            Output::Lost { ino } => {
                let mount = self.clients.get_mut(&client).expect("a known client");
                mount.lost = true;
                self.history.lost(client, ino);
            }
            Output::LocksLost { .. } => {
                self.clients.get_mut(&client).expect("a known client").lost = true;
            }
            Output::Gone => {}
        }
    }

    /// Sometimes reports a lost message as undelivered, as when its connection breaks.
    fn may_hear_of_loss(&mut self, client: ClientId, message: MessageId, delay: Duration) {
        if self.random.random_ratio(1, 2) {
            self.schedule
                .after(delay, Event::Undelivered { client, message });
        }
    }

    /// Whether a mount's close does not wait, as on an exclusive volume. Only then can a create join its write-back.
    pub(super) const fn closes_early(&self, client: ClientId) -> bool {
        self.unpacks && !client.0.is_multiple_of(3)
    }

    fn mounted(&mut self, client: ClientId, root: Ino, delay: Duration) {
        let workload = Workload::new(root, self.config.file_bytes_max).of(self.config.mix);
        let workload = workload
            .setting_directories(self.config.split_every.is_some())
            .unpacking(self.unpacks)
            .appending(self.appends)
            .rewriting(self.rewrites)
            .walking(self.walks_trees)
            .using_extensions(self.uses_extensions);
        if let Some(again) = self.course.again() {
            again.mounted(client, root);
        }
        let closes_early = self.closes_early(client);
        let mount = self.clients.get_mut(&client).expect("a known client");
        if closes_early {
            let settings = mount.client.volume_settings();
            (mount.client).set_volume_settings(settings.with(Setting::Exclusive, true));
        }
        mount.workload = Some(workload);
        for thread in 0..self.config.threads {
            self.schedule
                .after(delay, Event::NextCall { client, thread });
        }
    }

    fn ask_master(
        &mut self,
        client: ClientId,
        message: MessageId,
        request: MasterRequest,
        delay: Duration,
    ) {
        let (from, to) = (Party::Mount(client), Some(Party::Master));
        let event = if self.is_lost(from, to, &request) {
            Event::MasterAnswer {
                client,
                message,
                reply: None,
            }
        } else {
            Event::Master {
                client,
                message,
                request,
            }
        };
        self.schedule.after(delay, event);
    }

    fn next_call(&mut self, client: ClientId, thread: u32) {
        let now = self.schedule.now();
        let (call, before) = match self.course.again() {
            None => match self.next_of_program(client, thread) {
                Some(call) => (call, None),
                None => return,
            },
            Some(again) => match again.next((client, thread), now) {
                Next::Nothing => return,
                Next::Wait(until) => {
                    let event = Event::NextCall { client, thread };
                    return self.schedule.at(until, event);
                }
                Next::Call(name, made) => {
                    self.call_it(name);
                    (made.call, made.outcome)
                }
            },
        };
        let event = self.history.invoke(client, call.clone());
        let made = || Made {
            client,
            thread,
            call: call.clone(),
            event,
            outcome: None,
        };
        if let Some(name) = self.course.made(made, now) {
            self.call_it(name);
        }
        let mount = self.clients.get_mut(&client).expect("a known client");
        mount.next_call += 1;
        let id = CallId(mount.next_call);
        if let Some(again) = self.course.again() {
            again.begins(client, id, before);
        }
        let under_way = UnderWay {
            event,
            thread,
            call: call.clone(),
            since: now,
        };
        mount.calls.insert(id, under_way);
        let temporary = matches!(&call, Call::Create { name, .. } if name.is_empty());
        mount.client.set_context(
            id,
            CallContext {
                temporary,
                ..CallContext::default()
            },
        );
        if let Some(attr) = mount.keeps(&call, now) {
            self.mark(match call {
                Call::Lookup { .. } => "name resolved by the kernel",
                _ => "answered by the kernel",
            });
            let outcome = Ok(Reply::Attr(attr));
            let ended = Event::Ended {
                client,
                id,
                outcome,
            };
            return self.schedule.after(AT_ONCE, ended);
        }
        mount.dentries.begin(Thread(thread), &call, Instant(now));
        self.give_client(client, Input::Call { id, call });
        if id.0.is_multiple_of(self.upgrade_every) {
            self.begin_upgrade(client);
        }
    }

    /// Makes each mount hand its session to a new client after every `calls` calls.
    pub const fn upgrade_mounts_every(&mut self, calls: u64) {
        self.upgrade_every = calls;
    }

    pub(super) fn begin_upgrade(&mut self, id: ClientId) {
        let now = self.now();
        let mount = self.clients.get_mut(&id).expect("a known client");
        if mount.client.suspend(now, SUSPEND_LIMIT).is_ok() {
            self.drain_client(id);
        }
    }

    fn finish_upgrade(&mut self, id: ClientId, record: &[u8]) {
        let (seed, now) = (self.random.next_u64(), self.now());
        let mount = self.clients.get_mut(&id).expect("a known client");
        let imported = Client::import(mount.config.clone(), seed, now, record);
        (mount.client, _) = imported.expect("a build reads its own record");
        mount
            .client
            .delegate_locks_from(self.config.delegate_locks_from);
        mount.client.resume(now);
        disk_cache::attach(self, id);
        self.mark("mount upgraded");
    }

    /// The next call of a mount's workload, unless all are made.
    pub(super) fn draw_call(&mut self, client: ClientId) -> Option<Call> {
        if !self.take_call() {
            return None;
        }
        let mount = self.clients.get_mut(&client).expect("a known client");
        if self.repeats_paths
            && self.random.random_ratio(1, 2)
            && let Some(call) = mount.next_of_walk(self.schedule.now())
        {
            return Some(call);
        }
        let workload = mount.workload.as_mut();
        let workload = workload.expect("only mounted clients make calls");
        Some(match &mut self.script {
            Some(script) => {
                script.begin_call();
                workload.next(script)
            }
            None => workload.next(&mut self.random),
        })
    }

    /// Makes the lookups that verify the kernel's cached names.
    fn verify_names(&mut self, client: ClientId) {
        let mount = self.clients.get_mut(&client).expect("a known client");
        for (id, call) in std::mem::take(&mut mount.dentries.lookups) {
            self.give_client(client, Input::Call { id, call });
        }
    }

    /// The longest time that a call waited without progress, and its history event.
    #[must_use]
    pub const fn longest_stall(&self) -> (Duration, usize) {
        self.stalls.longest()
    }

    fn ended(&mut self, client: ClientId, id: CallId, outcome: Outcome) {
        let now = self.now();
        let mount = self.clients.get_mut(&client).expect("a known client");
        if mount.dentries.awaits(id) {
            let is_stale = mount.dentries.is_stale(id, &outcome, now.mono);
            if let Some(attr) = mount.dentries.verify(id, &outcome, now.mono) {
                mount.keep(&attr, now);
                self.mark("cached name verified");
            } else if is_stale {
                self.mark("cached name found stale");
            }
            return self.verify_names(client);
        }
        let UnderWay {
            event,
            thread,
            call,
            since,
        } = mount
            .calls
            .remove(&id)
            .expect("a call has exactly one outcome");
        if let Some(again) = self.course.again() {
            again.ends(client, id, &call, &outcome);
        }
        let lost = mount.lost;
        if let Some(workload) = &mut mount.workload {
            workload.learn(&call, &outcome);
        }
        let by_kernel = mount.keeps(&call, since).is_some();
        if !by_kernel {
            mount.told(&call, &outcome, now);
        }
        mount
            .dentries
            .end(&mount.client, Thread(thread), &call, &outcome, now.mono);
        self.verify_names(client);
        let took = Duration::from_nanos(self.schedule.now() - since);
        if took > self.slowest.0 {
            self.slowest = (took, event);
        }
        let ran = since..self.schedule.now();
        self.stalls.ended(client, &call, event, ran);
        if took <= AT_ONCE && matches!(&call, Call::Lookup { .. } | Call::GetAttr { .. }) {
            self.mark("answered from a view");
        }
        match call {
            Call::ReadDir { .. } if took <= AT_ONCE => self.mark("listed from views"),
            Call::ListXattr { .. } if took <= AT_ONCE => self.mark("xattrs answered from a view"),
            _ => {}
        }
        let locked = matches!((&call, &outcome), (Call::SetLock { .. }, Ok(_)));
        if took <= AT_ONCE && locked {
            self.mark("locked without asking");
        }
        let synced = matches!((&call, &outcome), (Call::Sync { .. }, Ok(_)));
        let outcome = self.tell_program((client, thread), &call, outcome);
        // After EIO at the deadline, the outcome is unknown.
        if outcome != Err(polyfs_schema::error::FsError::Io) {
            self.history.end(event, outcome);
        } else if took < CALL_DEADLINE / 2 && !lost {
            self.early_errors.push((took, event));
        }
        if synced && std::mem::take(&mut self.dies_synced) && self.kill_mount(client) {
            self.mark("mount died after fsync");
            return;
        }
        let delay = self.between_calls(client);
        self.schedule
            .after(delay, Event::NextCall { client, thread });
    }
}

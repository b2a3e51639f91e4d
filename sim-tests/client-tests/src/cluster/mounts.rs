//! Drives the clients: their calls, their outputs and their handovers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use polyfs_client::port::{CallId, Input, Output};
use polyfs_client::programs::Program;
use polyfs_client::{Client, ClientConfig, QueueUpdate};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, CallContext, Outcome};

use super::{Cluster, MILLISECOND, Packet, Sent};

/// What a keeper holds for its worker.
#[derive(Default)]
pub(crate) struct Journal {
    pub queue: Vec<QueueUpdate>,
    pub unsaved: BTreeSet<Ino>,
}

impl Journal {
    fn record(&mut self, client: &mut Client) {
        while let Some((ino, is_unsaved)) = client.poll_unsaved() {
            match is_unsaved {
                true => self.unsaved.insert(ino),
                false => self.unsaved.remove(&ino),
            };
        }
        if let Some(update) = client.poll_queue_update() {
            let committed = update.committed;
            self.queue.push(update);
            self.queue.retain(|it| it.last > committed);
        }
    }
}

impl Cluster {
    /// Mounts the volume or one of its snapshots, and returns the mount's number.
    pub(crate) fn mount(&mut self, snapshot: Option<&str>) -> usize {
        let mount = self.clients.len();
        let (config, seed) = (
            self.client_config(),
            self.config.seed.unwrap_or(0) * 10 + mount as u64 + 1,
        );
        let mut client = match snapshot {
            Some(name) => Client::at_snapshot(config, name, seed, self.now),
            None => Client::new(config, seed, self.now),
        };
        client.set_level(self.config.level);
        client.set_volume_settings(self.config.settings);
        if self.config.has_follower {
            client.use_reliable_transport();
        }
        self.clients.push(client);
        self.input_on(mount, Input::Tick);
        self.pass(self.config.response_latency * 5);
        mount
    }

    pub(crate) fn client_config(&self) -> ClientConfig {
        ClientConfig {
            volume: "v".into(),
            read_only: false,
            write_back_bytes_max: self.config.write_back_bytes_max,
        }
    }

    /// Hands a mount over to a new client.
    pub(crate) fn reload(&mut self, mount: usize) {
        let limit = Duration::from_secs(1);
        self.clients[mount].suspend(self.now, limit).unwrap();
        self.input_on(mount, Input::Tick);
        let record = self.until(|it| it.clients[mount].poll_suspended());
        self.resume(mount, Some(&record.unwrap()));
    }

    /// Resumes a suspended mount, or a successor with its record.
    pub(crate) fn resume(&mut self, mount: usize, record: Option<&[u8]>) {
        if let Some(record) = record {
            let (mut successor, _) =
                Client::import(self.client_config(), 9, self.now, record).unwrap();
            successor.set_volume_settings(self.clients[mount].volume_settings());
            self.clients[mount] = successor;
        }
        self.clients[mount].resume(self.now);
        self.input_on(mount, Input::Tick);
    }

    /// Gives mount 0 a keeper.
    pub(crate) fn use_keeper(&mut self) {
        self.journal = Some(Journal::default());
        self.clients[0].use_keeper();
    }

    /// Replaces mount 0 by a rescuer of its queue, as after a crash of its worker. Its requests in flight still arrive.
    pub(crate) fn crash_worker(&mut self) {
        let journal = self.journal.as_ref().expect("the mount has a keeper");
        let records = Vec::from_iter(journal.queue.iter().map(|it| it.record.clone()));
        let mut rescuer = Client::rescuer(self.client_config(), 7, self.now, &records).unwrap();
        rescuer.set_level(self.config.level);
        rescuer.use_keeper();
        rescuer.resume(self.now);
        self.clients[0] = rescuer;
        self.disconnect(0);
        self.input_on(0, Input::Unmount);
    }

    #[track_caller]
    pub(crate) fn call(&mut self, call: Call) -> Outcome {
        self.call_on(0, call)
    }

    /// Runs a call to its end. On a network without latency, it must not wait for a timer either.
    #[track_caller]
    pub(crate) fn call_on(&mut self, mount: usize, call: Call) -> Outcome {
        let latency = self.config.request_latency + self.config.response_latency;
        let is_instant = latency.is_zero() && self.config.seed.is_none();
        if is_instant {
            // Each call gets a timestamp of its own.
            self.now.wall = self.now.wall + MILLISECOND;
        }
        let id = self.start_on(mount, call);
        assert!(!is_instant || self.has_finished(id), "the call waits");
        self.finish(id)
    }

    /// Describes the process behind the next call.
    pub(crate) fn with_context(&mut self, context: CallContext) -> &mut Self {
        self.clients[0].set_context(CallId(self.calls + 1), context);
        self
    }

    /// Names the program behind the next call of mount 0.
    pub(crate) fn with_program(&mut self, program: &Arc<Program>) -> &mut Self {
        self.clients[0].set_program(CallId(self.calls + 1), Arc::clone(program));
        self
    }

    /// Replaces a mount's client with one that knows only its latest session.
    pub(crate) fn restart(&mut self, mount: usize) {
        let previous = self.clients[mount].latest_session().unwrap();
        let mut client = Client::after_crash(self.client_config(), previous, 9, self.now);
        client.set_level(self.config.level);
        client.set_volume_settings(self.config.settings);
        client.start_handles_at(1 << 44);
        self.clients[mount] = client;
        self.faults.crashed.remove(&mount);
        self.input_on(mount, Input::Tick);
        self.pass(MILLISECOND * 5);
    }

    pub(crate) fn start(&mut self, call: Call) -> CallId {
        self.start_on(0, call)
    }

    pub(crate) fn start_on(&mut self, mount: usize, call: Call) -> CallId {
        let id = self.next_call();
        self.input_on(mount, Input::Call { id, call });
        id
    }

    pub(crate) const fn next_call(&mut self) -> CallId {
        self.calls += 1;
        CallId(self.calls)
    }

    pub(crate) fn finishes_within(&mut self, span: Duration, id: CallId) -> bool {
        self.run_until(span, |it| it.has_finished(id))
    }

    pub(crate) fn outcome(&self, id: CallId) -> Option<Outcome> {
        self.outcomes.get(&id).cloned()
    }

    pub(crate) fn has_finished(&self, id: CallId) -> bool {
        self.outcomes.contains_key(&id)
    }

    pub(crate) fn take_outcome(&mut self, id: CallId) -> Option<Outcome> {
        self.outcomes.remove(&id)
    }

    #[track_caller]
    pub(crate) fn finish(&mut self, id: CallId) -> Outcome {
        self.trace.waits += usize::from(!self.has_finished(id));
        self.until(|it| it.take_outcome(id))
    }

    pub(crate) fn input(&mut self, input: Input) {
        self.input_on(0, input);
    }

    /// Gives a client an input, and delivers every packet that takes no time.
    pub(crate) fn input_on(&mut self, mount: usize, input: Input) {
        self.drive_client(mount, input);
        self.deliver_due();
    }

    pub(super) fn drive_client(&mut self, mount: usize, input: Input) {
        if self.faults.crashed.contains(&mount) {
            return;
        }
        let drops_pages = mount == 0 && matches!(input, Input::Invalidated { .. });
        if let Some(call) = self.dirty_page.take_if(|_| drops_pages) {
            let id = self.next_call();
            self.drive_client(mount, Input::Call { id, call });
        }
        let now = self.now_offset_by(self.faults.clock_offsets.1);
        self.clients[mount].handle_input(now, input);
        if let Some(journal) = self.journal.as_mut().filter(|_| mount == 0) {
            journal.record(&mut self.clients[0]);
        }
        while let Some(output) = self.clients[mount].poll_output() {
            self.on_client_output(mount, output);
        }
    }

    fn on_client_output(&mut self, mount: usize, output: Output) {
        let (is_affected, now) = (mount < self.config.mounts, self.now.mono);
        match output {
            Output::Invalidate { ino } => {
                self.trace.invalidations += 1;
                self.send(Packet::ToMount(mount, Input::Invalidated { ino }));
            }
            Output::SendMaster { message, request } => {
                if mount == 0 {
                    self.trace.master_requests.push((now, request.clone()));
                }
                let input = if self.faults.master_unreachable && is_affected {
                    Input::MasterSilent { message }
                } else {
                    let reply = self.master.respond(mount, request);
                    Input::MasterAnswer { message, reply }
                };
                self.send(Packet::ToMount(mount, input));
            }
            Output::RenewLeases {
                message,
                node,
                frame,
            } => {
                self.trace.frames.push(node);
                if !self.is_partitioned(mount)
                    && let Some(by) = self.renew_leases(node, &frame)
                {
                    self.trace.frame_regions = frame.regions;
                    let input = Input::LeasesRenewed { message, node, by };
                    let due = now + self.network.bottleneck.round_trip * 2;
                    self.network.send(due, Packet::ToMount(mount, input));
                }
            }
            Output::Send {
                message,
                node,
                request,
                payload,
            } => {
                let due = self.network.bottleneck.carry(now, payload.len());
                let sent = Sent {
                    mount,
                    node,
                    group: request.header.group,
                    body: request.body.clone(),
                };
                if self.drops(&sent) {
                    return self.trace.dropped.push(sent);
                }
                self.trace.note_request(sent);
                self.trace.payload_bytes += payload.len();
                if self.network.strikes(10) {
                    let (request, payload) = (request.clone(), payload.clone());
                    self.route(due, (mount, message), node, request, payload);
                }
                self.route(due, (mount, message), node, request, payload);
            }
            Output::Reply { id, outcome } => {
                assert!(id.0 <= self.calls, "a reply without a call");
                assert!(self.outcomes.insert(id, outcome).is_none(), "two replies");
            }
            Output::LocksLost { ino } => self.trace.locks_lost.push((mount, ino)),
            Output::Refused { volume } => self.trace.refused.push(volume),
            Output::Gone => self.trace.has_unmounted |= mount == 0,
            _ => {}
        }
    }

    fn drops(&mut self, sent: &Sent) -> bool {
        let faults = &self.faults;
        sent.mount == 0 && faults.drops.is_some_and(|drops| drops(&sent.body))
            || sent.mount < self.config.mounts && (faults.partitioned || faults.nodes_unreachable)
            || faults.dead == Some(sent.node)
            || self.network.loses()
    }
}

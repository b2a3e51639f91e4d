//! Drives the master's controller: passes heartbeats in, and carries out its proposals and directives.
//!
//! The placement rules are in [`polyfs_master::controller`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::channel::oneshot;
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_master::controller::{Controller, Directive, Input, MANY_GROUPS, Output};
use polyfs_master::entry::{Entry, Reply as Applied};
use polyfs_master::mount_reports::MountReports;
use polyfs_master::operator::Order;
use polyfs_net::runtime::Runtime;
use polyfs_schema::heartbeat_extras::HeartbeatExtras;
use polyfs_schema::ids::NodeId;
use polyfs_schema::level::Level;
use polyfs_schema::messages::{AdminRefusal, RefusalReason};
use polyfs_schema::time::Now;
use polyfs_schema::typed_reasons::{CommandOutcome, TypedStatus};

use super::erasure;
use super::term_state::POLL_INTERVAL;
use crate::context::Context;
use crate::erasure::health::ShardReporter;
use crate::heartbeat::{Heard, Heartbeat};
use crate::master::leader::MasterLeader;
use crate::master::term_state::TermState;
use crate::rollback::Monitor;

/// How often the controller is polled while a new cluster gets its first replicas.
const FORMING_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Drives the master's controller.
pub(crate) struct ControllerDriver<R: Runtime> {
    context: Arc<Context<R>>,
    rollback: Arc<Monitor<R>>,
    shard_reporter: Arc<ShardReporter<R>>,
    leader: Arc<MasterLeader<R>>,
    proposing: AtomicBool,
    /// Whether a pass is running on another thread.
    deciding: AtomicBool,
    /// Held while a large cluster's status is computed, so that requests never occupy the thread of the passes.
    surveying: Arc<AsyncMutex<()>>,
    /// The feature level to which the outstanding proposal may raise the cluster.
    raising: Mutex<Option<Level>>,
}

impl<R: Runtime> ControllerDriver<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        rollback: &Arc<Monitor<R>>,
        shard_reporter: &Arc<ShardReporter<R>>,
        leader: &Arc<MasterLeader<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            rollback: Arc::clone(rollback),
            shard_reporter: Arc::clone(shard_reporter),
            leader: Arc::clone(leader),
            proposing: AtomicBool::new(false),
            deciding: AtomicBool::new(false),
            surveying: Arc::default(),
            raising: Mutex::default(),
        })
    }

    /// See [`Self::announce_raise`].
    pub(super) fn announced_raise(&self) -> Option<Level> {
        *self.raising.lock()
    }

    /// Handles a node's heartbeat; `None` if this node does not lead group 0, or cannot complete a delta.
    pub(super) fn on_heartbeat(
        &self,
        heartbeat: Heartbeat,
        extras: HeartbeatExtras,
    ) -> Option<Heard> {
        let state = self.leader.state()?;
        let me = self.context.identity().node;
        let node = heartbeat.report.node;
        let boot_id = self.context.links().machine_of(node);
        self.leader.with_term(|term_state, now| {
            let (controller, peers) = (&mut term_state.controller, &mut term_state.peers);
            if let Some(id) = boot_id {
                controller.record_boot_id(node, id);
            }
            controller.handle_heartbeat(now, (me, &state), peers, heartbeat, extras)
        })?
    }

    /// Whether every mount, as of now, supports `level`.
    fn mounts_support(&self, level: Level) -> Option<bool> {
        let state = self.leader.state()?;
        self.leader
            .with_term(|term_state, _| term_state.controller.mounts_support(&state, level))
    }

    pub(super) async fn cluster_status(&self, commits: bool) -> Option<TypedStatus> {
        // It outlives a caller that stops waiting.
        let turn = Arc::clone(&self.surveying).lock_owned().await;
        let state = self.leader.state()?;
        let (me, is_large) = (
            self.context.identity().node,
            state.groups.len() >= MANY_GROUPS,
        );
        let survey = move |controller: &Controller, mounts: &MountReports, now: Now| {
            let mut status = controller.typed_status(me, &state, commits, now.mono);
            controller.add_mount_problems(now.mono, &state, mounts, &mut status);
            drop(turn);
            status
        };
        let status = if is_large {
            let (controller, mounts, now) = self
                .leader
                .with_mounts(|it, now| (it.controller.clone(), it.mounts.clone(), now))?;
            self.compute(move || survey(&controller, &mounts, now))
                .await?
        } else {
            self.leader
                .with_mounts(|it, now| survey(&it.controller, &it.mounts, now))?
        };
        erasure::annotate(&self.leader, self.rollback.annotate(status))
    }

    /// Executes or refuses an admin command. Also returns `None` while this master is too new to decide.
    pub(super) async fn admin_command(&self, order: &Order) -> Option<CommandOutcome> {
        let state = self.leader.state()?;
        let decision = self
            .leader
            .with_term(|TermState { controller, .. }, now| {
                let can_judge = controller.can_judge(now.mono, &state);
                can_judge.then(|| controller.check_command(now.mono, &state, order))
            })??;
        let mut risks = erasure::risks(&self.leader, order)?;
        if matches!(order, Order::Remove { force: false, .. }) && !risks.is_empty() {
            match decision {
                Ok(_) => risks.push(RefusalReason::ForceRequired),
                Err(refusal) => risks.extend(refusal.0),
            }
            return Some(CommandOutcome::Refused(AdminRefusal(risks)));
        }
        let (entry, mut losses) = match decision {
            Ok(allowed) => allowed,
            Err(refusal) => return Some(CommandOutcome::Refused(refusal)),
        };
        losses.extend(risks);
        tracing::info!(?order, ?losses, "admin command");
        Some(match self.leader.propose_dated(&[entry]).await? {
            Applied::Done => CommandOutcome::Done(losses),
            _ => CommandOutcome::Refused(RefusalReason::ClusterChanged.into()),
        })
    }

    /// Carries out the controller's outputs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut is_forming = false;
        while !self.context.is_stopped() {
            match std::mem::take(&mut is_forming) {
                true => self.context.runtime().sleep(FORMING_POLL_INTERVAL).await,
                false => self.context.runtime().rest(POLL_INTERVAL).await,
            }
            let Some(outputs) = self.poll_outputs() else {
                crate::legacy::migrate(&self.leader).await;
                continue;
            };
            self.start_pass();
            is_forming = self.leader.with_term(|it, _| it.controller.is_forming()) == Some(true);
            erasure::poll(&self.leader, &self.shard_reporter);
            let mut directives: SortedMap<NodeId, Vec<Directive>> = SortedMap::new();
            let mut entries = Vec::new();
            for output in outputs {
                match output {
                    Output::Propose(entry) => entries.push(entry),
                    Output::Direct(node, directive) => {
                        directives.entry(node).or_default().push(directive);
                    }
                }
            }
            for (node, directives) in directives {
                self.leader.send_directives(node, directives);
            }
            if !entries.is_empty() {
                self.propose_all(entries);
            }
        }
    }

    fn poll_outputs(&self) -> Option<Vec<Output>> {
        let state = self.leader.state()?;
        let input = match self.leader.is_any_mount_overdue()? {
            true => Input::MountOverdue,
            false => Input::Tick,
        };
        self.leader.with_term(|term_state, now| {
            term_state.controller.handle_input(now, &state, input);
            std::iter::from_fn(|| term_state.controller.poll_output()).collect()
        })
    }

    /// Starts a large cluster's next pass, if it is due and none is running. A later poll finds its outputs.
    fn start_pass(self: &Arc<Self>) -> Option<()> {
        if self.deciding.load(Ordering::Acquire) {
            return None;
        }
        let state = self.leader.state()?;
        let pass = self
            .leader
            .with_term(|it, now| it.controller.begin_pass(now, &state))??;
        self.deciding.store(true, Ordering::Release);
        let driver = Arc::clone(self);
        self.context.runtime().spawn(async move {
            if let Some(decisions) = driver.compute(|| pass.run()).await {
                let leader = &driver.leader;
                let is_adopted =
                    leader.with_term(|it, now| it.controller.finish_pass(now.mono, decisions));
                if is_adopted == Some(false) {
                    tracing::warn!("discarded a slow placement pass; repairs wait while the master lacks CPU time");
                }
            }
            driver.deciding.store(false, Ordering::Release);
        });
        Some(())
    }

    /// Runs `work` off the thread that runs consensus.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (done, result) = oneshot::channel();
        let job = move || drop(done.send(work()));
        self.context.runtime().compute(Box::new(job));
        result.await.ok()
    }

    /// Proposes the entries as one. Only one proposal is outstanding, since it may wait long for a quorum.
    fn propose_all(self: &Arc<Self>, mut entries: Vec<Entry>) {
        if !self.begin_proposing() {
            return;
        }
        entries.retain(|entry| {
            let Entry::Raise { to, .. } = entry else {
                return true;
            };
            // In this order: a session that the check misses finds the raise announced.
            self.announce_raise(*to);
            self.mounts_support(*to) == Some(true)
        });
        let master = Arc::clone(self);
        self.context.runtime().spawn(async move {
            tracing::info!(?entries, "proposing");
            master.leader.propose_dated(&entries).await;
            master.end_proposing();
        });
    }

    /// Returns whether the caller may propose. If so, it must call [`Self::end_proposing`].
    fn begin_proposing(&self) -> bool {
        !self.proposing.swap(true, Ordering::AcqRel)
    }

    /// Until [`Self::end_proposing`], mounts that do not support `level` get no session.
    fn announce_raise(&self, level: Level) {
        *self.raising.lock() = Some(level);
    }

    fn end_proposing(&self) {
        *self.raising.lock() = None;
        self.proposing.store(false, Ordering::Release);
    }
}

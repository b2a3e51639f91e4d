//! The master's side of new pools: it decides their policies, and has nodes create their first regions.

use std::sync::Arc;
use std::time::Duration;

use polyfs_master::controller::{Directive, Liveness};
use polyfs_master::entry::Entry;
use polyfs_master::volume::resolve_policy;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::pool::{FirstRegion, Policy, PoolEntry, PoolPhase, PoolRecord};
use polyfs_schema::volume::{VolumeError, VolumeRequest};

use crate::master::leader::MasterLeader;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The first pause before directives are repeated. Each repetition also prompts a heartbeat.
const RESEND_INTERVAL: Duration = Duration::from_millis(80);
/// How long a region that has a leader waits for its other live voters.
const GRACE: Duration = Duration::from_millis(600);
/// The time for each attempt. The first is long enough to notice a dead node, and the later ones allow for slow disks.
const ATTEMPT_SECONDS: [u64; 3] = [6, 20, 60];
/// The time for a leader to report a learner that it was adding while the master unplaced it.
const STRAY_REPORT_DELAY: Duration = Duration::from_secs(2);
/// How long a request waits for its pool. Its sender then retries.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// See [`resolve_policy`]. `None` while this master has too few heartbeats to refuse a pool.
pub(super) fn resolve<R: Runtime>(
    master: &MasterLeader<R>,
    request: VolumeRequest,
) -> Option<Result<VolumeRequest, VolumeError>> {
    let state = master.state()?;
    master.with_term(|term_state, now| {
        let (controller, is_early) = (&term_state.controller, std::cell::Cell::new(false));
        let place = |policy: &Policy| {
            let nodes = controller.first_nodes(now.mono, &state, policy);
            is_early.set(nodes.is_err() && !controller.can_judge(now.mono, &state));
            nodes.map(drop)
        };
        let domains = controller.check_domains(&state, &request);
        let resolved = resolve_policy(&state, request, &place)
            .and_then(|it| domains.map(|()| it).map_err(VolumeError::Policy))
            .and_then(|it| {
                let encryption = controller.check_encryption(&state, &it);
                encryption.map(|()| it).map_err(VolumeError::Policy)
            });
        (!is_early.get()).then_some(resolved)
    })?
}

/// Waits briefly until a volume's pool, if it has one, is no longer pending.
pub(super) async fn wait<R: Runtime>(master: &MasterLeader<R>, id: VolumeId) -> Option<()> {
    let runtime = master.context.runtime();
    let deadline = runtime.now().mono + WAIT_MAX;
    while master.state()?.is_pool_pending(id) {
        if runtime.now().mono >= deadline {
            return None;
        }
        runtime.sleep(POLL_INTERVAL).await;
    }
    Some(())
}

/// Starts a task for each pending pool that has none.
pub(super) fn start_pending<R: Runtime>(master: &Arc<MasterLeader<R>>) {
    let Some(state) = master.state() else { return };
    for (&id, pool) in state.catalog.pools() {
        if pool.phase != PoolPhase::Active
            && !state.awaits_encrypted_metadata(id)
            && master.pool_starters.lock().insert(id)
        {
            let owned = Arc::clone(master);
            master.context.runtime().spawn(async move {
                start(&owned, id).await;
                owned.pool_starters.lock().remove(&id);
            });
        }
    }
}

/// `None` once this node has nothing more to do for the pool.
fn pending<R: Runtime>(master: &MasterLeader<R>, id: VolumeId) -> Option<PoolRecord> {
    let pool = master.state()?.catalog.pools().get(&id)?.clone();
    (pool.phase != PoolPhase::Active && !master.context.is_stopped()).then_some(pool)
}

async fn start<R: Runtime>(master: &MasterLeader<R>, id: VolumeId) -> Option<()> {
    if master.state()?.is_new_beside_plain_nodes(id) {
        master.context.runtime().sleep(STRAY_REPORT_DELAY).await;
        let state = master.state()?;
        if master.with_term(|it, now| it.controller.has_stray_metadata(now.mono, &state))? {
            return None;
        }
    }
    for seconds in ATTEMPT_SECONDS {
        let (state, policy) = (master.state()?, pending(master, id)?.policy);
        let nodes =
            master.with_term(|it, now| it.controller.first_nodes(now.mono, &state, &policy))?;
        master
            .propose(Entry::Pool(id, PoolEntry::Reserve(nodes.ok()?)))
            .await?;
        let PoolPhase::Reserved(region) = pending(master, id)?.phase else {
            return None;
        };
        if create_region(master, id, &region, Duration::from_secs(seconds)).await? {
            let entry = Entry::Pool(id, PoolEntry::Activate(region.group));
            return master.propose(entry).await.map(drop);
        }
        tracing::info!(volume = %id, ?region, "a pool's first region has no leader; placing it again");
    }
    None
}

/// Returns whether the region got a leader in time, which shows that a quorum of its voters is durable.
async fn create_region<R: Runtime>(
    master: &MasterLeader<R>,
    id: VolumeId,
    region: &FirstRegion,
    timeout: Duration,
) -> Option<bool> {
    let runtime = master.context.runtime();
    let (began, mut resend_after) = (runtime.now().mono, Duration::ZERO);
    loop {
        let elapsed = runtime.now().mono.since(began);
        pending(master, id)?;
        let is_ready = master.with_term(|term_state, now| {
            let controller = &term_state.controller;
            let is_alive = |node: &NodeId| controller.liveness(now.mono, *node) == Liveness::Alive;
            controller
                .leader(now.mono, region.group)
                .is_some_and(|(_, _, report)| {
                    let mut missing = report.members.iter().filter(|it| it.matched == 0);
                    elapsed >= GRACE
                        || !missing.any(|it| region.voters.get(&it.replica).is_some_and(is_alive))
                })
        })?;
        if is_ready || elapsed >= timeout {
            return Some(is_ready);
        }
        if elapsed >= resend_after {
            resend_after = elapsed * 3 / 2 + RESEND_INTERVAL;
            direct_voters(master, id, region).await?;
        }
        runtime.sleep(POLL_INTERVAL.max(elapsed / 16)).await;
    }
}

async fn direct_voters<R: Runtime>(
    master: &MasterLeader<R>,
    id: VolumeId,
    region: &FirstRegion,
) -> Option<()> {
    let boots = master.with_term(|term_state, _| {
        let boot = |node: &NodeId| Some((*node, term_state.controller.vitals().get(node)?.boot));
        Vec::from_iter(region.voters.values().filter_map(boot))
    })?;
    // This shows that those boots began before the pool had data, even if this master has been deposed.
    master.read_index().await?;
    pending(master, id)?;
    for (node, boot) in boots {
        let (region, places) = (region.clone(), id.pool()?);
        master.send_directives(
            node,
            vec![Directive::CreateRegion {
                region,
                places,
                boot,
            }],
        );
    }
    Some(())
}

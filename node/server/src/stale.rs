//! Serves stale mounts from the applied state of this node's replicas and remnants. It proposes nothing and wakes no group (P20).

use bytes::Bytes;
use polyfs_net::runtime::Runtime;
use polyfs_raft::machines;
use polyfs_raft::replica::Replica;
use polyfs_raft::staging::remnants;
use polyfs_raft::state::SharedState;
use polyfs_region::offline::last_entry_time;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::stale::{
    AppliedPosition, LogEndsAndWakeups, NodeSurvey, StaleQuery, StaleReply, StaleRequest,
    SurveyedReplica,
};

use crate::context::Context;
use crate::groups::Groups;
use crate::replicas::horizons::HorizonTracker;

/// The reply and its payload. It may wait for the disk, except for the ends of logs.
pub(crate) fn respond<R: Runtime>(
    context: &Context<R>,
    groups: &Groups<R>,
    horizons: &HorizonTracker<R>,
    request: &StaleRequest,
) -> (StaleReply, Bytes) {
    let shared = context.state();
    let (group, epoch, query) = match request {
        StaleRequest::Query(group, epoch, query) => (*group, *epoch, query),
        StaleRequest::LogEnds(wanted) => {
            let ends = wanted.iter().filter_map(|id| {
                let group = groups.group(*id)?;
                Some((*id, group.replica().id(), group.replica().log_end()?))
            });
            return (StaleReply::LogEnds(ends.collect()), Bytes::new());
        }
        StaleRequest::LogEndsAndWakeups(wanted, position) => {
            let reply = log_ends_and_wakeups(context, groups, wanted, *position);
            return (StaleReply::LogEndsAndWakeups(reply), Bytes::new());
        }
        StaleRequest::LastEntries(wanted) => {
            let entries = last_entries(groups, wanted);
            return (StaleReply::LastEntries(entries), Bytes::new());
        }
        StaleRequest::Survey(volume) => {
            return (
                StaleReply::Survey(survey(shared, groups, horizons, volume)),
                Bytes::new(),
            );
        }
    };
    let replica = groups.replica(group);
    let Some(replica) = replica.filter(|it| it.state().descriptor().is_some()) else {
        let read = read_remnant(shared, horizons, group, query);
        return read.unwrap_or((StaleReply::Moved, Bytes::new()));
    };
    let progress = (
        replica.applied_position(),
        horizons.on_timeline(&replica),
        horizons.of(&replica),
    );
    let found = replica.state().read_intact(|state| {
        if polyfs_region::descriptor(state)?.epoch != epoch {
            return Ok((StaleReply::Moved, Bytes::new()));
        }
        polyfs_region::stale::respond(state, query, progress.clone(), &|ino, ctime| {
            horizons.changed(ino, ctime)
        })
    });
    found.unwrap_or((StaleReply::Failed(FsError::Io), Bytes::new()))
}

/// Serves [`StaleRequest::LastEntries`].
pub(crate) fn last_entries<R: Runtime>(
    groups: &Groups<R>,
    wanted: &[GroupId],
) -> Vec<(ReplicaId, (u64, u64))> {
    let replicas = wanted.iter().filter_map(|id| groups.replica(*id));
    replicas
        .filter_map(|it| Some((it.id(), it.last_entry()?)))
        .collect()
}

fn log_ends_and_wakeups<R: Runtime>(
    context: &Context<R>,
    groups: &Groups<R>,
    wanted: &[GroupId],
    position: Option<u64>,
) -> LogEndsAndWakeups {
    // In this order, a replica that wakes meanwhile is in the next response.
    let mut reply = LogEndsAndWakeups::default();
    (reply.position, reply.woken) = context.replica_context().lull.woken_since(position);
    for group in wanted.iter().filter_map(|id| groups.group(*id)) {
        let replica = group.replica();
        let ends = match replica.is_asleep() {
            true => &mut reply.hibernated,
            false => &mut reply.running,
        };
        ends.extend(
            replica
                .log_end()
                .map(|end| (replica.group(), replica.id(), end)),
        );
    }
    reply
}

/// `None` unless a remnant has this alias, also after the read.
fn read_remnant<R: Runtime>(
    shared: &SharedState<R>,
    horizons: &HorizonTracker<R>,
    alias: GroupId,
    query: &StaleQuery,
) -> Option<(StaleReply, Bytes)> {
    let find = || shared.remnants().into_iter().find(|it| it.alias() == alias);
    let remnant = find()?;
    let position = AppliedPosition {
        index: remnant.applied.1,
        voters: Vec::new(),
    };
    let proven = shared.timeline().horizon(remnants::timeline_key(&remnant));
    let found = shared.read_remnant(&remnant, |state| {
        let progress = (position, proven, remnant.horizon);
        polyfs_region::stale::respond(state, query, progress, &|ino, ctime| {
            horizons.changed(ino, ctime)
        })
    });
    found.or_else(|| find().map(|_| (StaleReply::Failed(FsError::Io), Bytes::new())))
}

fn survey<R: Runtime>(
    shared: &SharedState<R>,
    groups: &Groups<R>,
    horizons: &HorizonTracker<R>,
    volume: &str,
) -> NodeSurvey {
    let mut survey = NodeSurvey::default();
    for group in groups.all() {
        let replica = group.replica();
        if replica.group() != GroupId::MASTER {
            survey.replicas.extend(describe(replica, horizons));
        } else if let Some(state) = replica.state().read_intact(machines::master_state) {
            survey.master_index = Some(replica.state().applied_entry().1);
            survey.volume = state.volumes.get(volume).map(|it| (it.id, it.root));
        }
    }
    // Listed last, since a parent that was described with its new range has already left its remnant.
    for remnant in shared.remnants() {
        if let Some(last_entry) = shared.read_remnant(&remnant, last_entry_time) {
            survey.replicas.push(SurveyedReplica {
                group: remnant.alias(),
                region: remnant.region,
                applied: remnant.applied,
                horizon: remnant.horizon.max(last_entry),
            });
        }
    }
    survey
}

/// `None` for a replica that is empty, or is installing a snapshot.
fn describe<R: Runtime>(
    replica: &Replica<R>,
    horizons: &HorizonTracker<R>,
) -> Option<SurveyedReplica> {
    let state = replica.state();
    Some(SurveyedReplica {
        group: replica.group(),
        region: state.descriptor()?,
        applied: state.applied_entry(),
        horizon: horizons
            .of(replica)
            .max(state.read_intact(last_entry_time)?),
    })
}

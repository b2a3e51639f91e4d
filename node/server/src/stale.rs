//! Serves stale mounts from the applied state of this node's replicas. It proposes nothing and wakes no group (P20).

use bytes::Bytes;
use polyfs_net::runtime::Runtime;
use polyfs_raft::machines;
use polyfs_raft::replica::Replica;
use polyfs_region::offline::last_entry_time;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::GroupId;
use polyfs_schema::stale::{NodeSurvey, StaleReply, StaleRequest, SurveyedReplica};

use crate::groups::Groups;
use crate::replicas::horizons::HorizonTracker;

/// The reply and its payload. It may wait for the disk, except for the ends of logs.
pub(crate) fn respond<R: Runtime>(
    groups: &Groups<R>,
    horizons: &HorizonTracker<R>,
    request: &StaleRequest,
) -> (StaleReply, Bytes) {
    let (group, epoch, query) = match request {
        StaleRequest::Query(group, epoch, query) => (*group, *epoch, query),
        StaleRequest::LogEnds(wanted) => {
            let ends = wanted.iter().filter_map(|id| {
                let group = groups.group(*id)?;
                Some((*id, group.replica().id(), group.replica().log_end()?))
            });
            return (StaleReply::LogEnds(ends.collect()), Bytes::new());
        }
        StaleRequest::Survey(volume) => {
            return (
                StaleReply::Survey(survey(groups, horizons, volume)),
                Bytes::new(),
            );
        }
    };
    let replica = groups.replica(group);
    let Some(replica) = replica.filter(|it| it.state().descriptor().is_some()) else {
        return (StaleReply::Moved, Bytes::new());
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

fn survey<R: Runtime>(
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

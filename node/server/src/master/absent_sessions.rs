//! Reports the absent sessions to the nodes, and collects the demands of their regions (P21).

use polyfs_master::controller::Liveness;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::NodeId;
use polyfs_schema::session_ends::SessionSet;

use crate::master::leader::MasterLeader;

/// The nodes that may be alive; `None` unless this is the master, and a session is absent.
pub(super) fn nodes_to_poll<R: Runtime>(master: &MasterLeader<R>) -> Option<Vec<NodeId>> {
    master.with_sessions(|sessions, now, _| sessions.absent(now.mono).next())??;
    let state = master.state()?;
    master.with_term(|it, now| {
        let can_judge = it.controller.can_judge(now.mono, &state);
        let is_alive = |node: &NodeId| it.controller.liveness(now.mono, *node) == Liveness::Alive;
        let nodes = state.nodes.keys().copied();
        nodes.filter(|node| !can_judge || is_alive(node)).collect()
    })
}

/// Returns whether the node had a demand.
pub(super) async fn poll<R: Runtime>(master: &MasterLeader<R>, node: NodeId) -> Option<bool> {
    let (now, absent) = master.with_sessions(|sessions, now, _| {
        let ranges = sessions.absent(now.mono).map(|id| (id, id));
        (now.mono, SessionSet::of_ranges(ranges.collect()))
    })?;
    let demanded = if node == master.context.identity().node {
        master.groups.fence().exchange_absent(now, absent)
    } else {
        let call = Call::AbsentSessions(absent);
        match master.client().ask_node(node, call).await? {
            Reply::DemandedSessions(demanded) => demanded,
            _ => return None,
        }
    };
    master.with_sessions(|sessions, now, _| {
        for session in &demanded {
            sessions.demand(now.mono, *session);
        }
        !demanded.is_empty()
    })
}

//! Records, releases and expires the mounts that keep a volume in use. The rules are in [`occupancy`].
//!
//! Throughout, `None` means that the caller must retry.

use std::net::SocketAddr;

use polyfs_collections::SortedSet;
use polyfs_master::controller::Liveness;
use polyfs_master::entry::Entry;
use polyfs_master::state::occupancy;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::volume::ReleaseScope;

use crate::master::leader::MasterLeader;

/// The host of a peer's address. A peer without a network address runs on the master's host.
pub(super) fn host_of<R: Runtime>(master: &MasterLeader<R>, peer: &str) -> String {
    let own = master.context.address();
    match peer.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_canonical().to_string(),
        Err(_) => own
            .rsplit_once(':')
            .map_or(&own[..], |(host, _)| host)
            .to_owned(),
    }
}

/// Records a session's mount as an occupant at the address `peer`, or removes its record.
pub(super) async fn set<R: Runtime>(
    master: &MasterLeader<R>,
    session: SessionId,
    peer: Option<&str>,
) -> Option<()> {
    let (state, host) = (master.state()?, peer.map(|it| host_of(master, it)));
    let recorded = state.occupants.get(&session).map(|it| &it.host);
    if state.level >= Level::OCCUPANTS && recorded != host.as_ref() {
        master.propose(Entry::SetOccupant(session, host)).await?;
    }
    Some(())
}

/// Ends the retention of the volume's absent sessions in `scope`. Returns all its users there, with their hosts.
pub(super) fn demand<R: Runtime>(
    master: &MasterLeader<R>,
    volume: VolumeId,
    scope: ReleaseScope,
    peer: &str,
) -> Option<Vec<(SessionId, String)>> {
    let state = master.state().filter(|it| it.level >= Level::OCCUPANTS)?;
    let mut users = master.with_term(|it, _| {
        let all = occupancy::users(&state, volume);
        Vec::from_iter(all.map(|id| (id, it.volumes.host(&state, id).to_owned())))
    })?;
    if scope == ReleaseScope::ReachableHosts {
        let alive = master.with_term(|it, now| {
            let is_alive = |id| it.controller.liveness(now.mono, id) == Liveness::Alive;
            Vec::from_iter(state.addresses().filter(|(id, _)| is_alive(*id)))
        })?;
        let addresses = alive.into_iter().map(|(_, it)| it).chain([peer]);
        let reachable = SortedSet::from_iter(addresses.map(|it| host_of(master, it)));
        users.retain(|(_, host)| reachable.contains(host));
    }
    master.with_sessions(|sessions, now, _| {
        for (session, _) in &users {
            sessions.demand(now.mono, *session);
        }
    })?;
    Some(users)
}

/// Releases those of `users` whose sessions have ended, and returns their hosts.
pub(super) async fn release<R: Runtime>(
    master: &MasterLeader<R>,
    users: Vec<(SessionId, String)>,
) -> Option<Vec<String>> {
    let (state, mut hosts) = (master.state()?, SortedSet::new());
    for (session, host) in users {
        if state.sessions.get(&session).is_none_or(|it| it.ended) {
            set(master, session, None).await?;
            hosts.insert(host);
        }
    }
    Some(hosts.into_iter().collect())
}

/// Removes the occupants that have been absent for too long.
pub(super) async fn expire<R: Runtime>(master: &MasterLeader<R>) -> Option<()> {
    let state = master.state()?;
    for session in master.with_term(|it, now| it.volumes.contacts.overdue(now.mono, &state))? {
        set(master, session, None).await?;
    }
    Some(())
}

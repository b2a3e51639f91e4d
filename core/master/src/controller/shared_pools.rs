//! Refuses a policy that conflicts with those of the other volumes that read from the same pools.

use alloc::string::String;

use polyfs_collections::SortedSet;
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::planted;
use polyfs_schema::pool::{Policy, PolicyError, Replicas};

use crate::domains::{DOMAINS_MIN, Domains, Topology};
use crate::entry::{Entry, Reply};
use crate::state::MasterState;

/// The redundancy that data gets from a policy on the cluster's nodes.
struct Redundancy {
    /// The voters that fit on separate machines.
    voters: usize,
    /// The zones that they span, up to the number at which any may fail.
    zones: usize,
    /// The nodes that each have a copy, for `--replicas all`.
    copies: SortedSet<NodeId>,
}

/// Computes the [`Redundancy`] of policies.
struct Nodes<'a> {
    state: &'a MasterState,
    domains: &'a Domains,
}

impl Nodes<'_> {
    fn redundancy(&self, replicas: usize, is_everywhere: bool, tag: Option<&str>) -> Redundancy {
        let nodes = self.state.storage_nodes(tag);
        let topology = Topology::new(nodes.map(|it| self.domains.of(it)));
        let members = self
            .state
            .nodes
            .iter()
            .filter(|(id, it)| !it.draining && !self.state.is_witness(**id));
        let copies = members
            .map(|(id, _)| *id)
            .filter(|id| is_everywhere && self.state.has_tag(*id, tag));
        let voters = topology.voters_max(replicas).min(topology.machines);
        Redundancy {
            voters,
            zones: topology.zones.min(voters).min(DOMAINS_MIN),
            copies: copies.collect(),
        }
    }

    fn of_pool(&self, state: &MasterState, pool: VolumeId) -> Option<Redundancy> {
        let it = state.pool_policy(pool)?;
        Some(self.redundancy(it.replicas, it.is_everywhere, it.disks.as_deref()))
    }

    fn of_volume(&self, state: &MasterState, volume: VolumeId) -> Redundancy {
        let policy = state.catalog.policy(volume).cloned().unwrap_or_default();
        let replicas = match policy.replicas {
            Replicas::Count(count) => usize::from(count),
            Replicas::Default | Replicas::All => state.chosen().replicas,
        };
        let is_everywhere = policy.replicas == Replicas::All;
        self.redundancy(replicas, is_everywhere, policy.disks.as_deref())
    }
}

/// Checks an entry that gives `policy` to `source`, or to a new clone of it.
pub(super) fn check(
    state: &MasterState,
    domains: &Domains,
    (source, policy): (VolumeId, &Policy),
    entry: Entry,
) -> Result<(), PolicyError> {
    let old = state.catalog.policy(source);
    if old.is_some_and(|it| (it.replicas, &it.disks) == (policy.replicas, &policy.disks))
        || planted!("shared_pools_unchecked")
    {
        return Ok(());
    }
    let mut next = state.clone();
    // The master refuses any other entry itself.
    let Reply::VolumeChanged(Ok((subject, _))) = next.apply(entry) else {
        return Ok(());
    };
    let nodes = Nodes { state, domains };
    let live_name = |id| {
        let record = next.catalog.get(id).filter(|it| it.phase.is_live());
        record.map(|it| String::from(&it.name))
    };
    let wanted = nodes.of_volume(&next, subject);
    for pool in next.data_sources(subject) {
        let Some((before, after)) = nodes.of_pool(state, pool).zip(nodes.of_pool(&next, pool))
        else {
            continue;
        };
        let lacks = |node: &NodeId| !after.copies.contains(node);
        if (after.voters < wanted.voters || wanted.copies.iter().any(lacks))
            && let Some(decided) = next.pool_policy(pool)
            && let Some((volume, tag)) = live_name(decided.volume).zip(decided.disks)
        {
            return Err(PolicyError::SharedDisks { volume, tag });
        }
        for reader in next
            .data_readers(pool)
            .into_iter()
            .filter(|id| *id != subject)
        {
            let own = nodes.of_volume(state, reader);
            let mut copies = own.copies.iter().filter(|it| before.copies.contains(it));
            if (after.voters < before.voters.min(own.voters)
                || after.zones < before.zones.min(own.zones)
                || copies.any(lacks))
                && let Some(volume) = live_name(reader)
            {
                return Err(PolicyError::WeakensClone { volume });
            }
        }
    }
    Ok(())
}

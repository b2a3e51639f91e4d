//! Judges a volume's policy by the failure domains of its nodes, and chooses the first nodes of its pool.

use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::{Name, RefusalReason};
use polyfs_schema::planted;
use polyfs_schema::pool::{Policy, PolicyError, PoolPhase, Replicas};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::{CloneEntry, VolumeChange, VolumeEntry, VolumeRequest};

use super::survey::Survey;
use super::{Controller, encryption_checks, shared_pools};
use crate::domains::{Domains, Topology};
use crate::entry::Entry;
use crate::state::MasterState;

impl Controller {
    /// Checks a policy that a request gives. An inherited one is exempt, so that a snapshot can always be restored.
    ///
    /// # Errors
    /// If its replicas would share a machine or depend on a zone where those of other volumes do not, or if it conflicts
    /// with the policy of a volume that reads the same data.
    pub fn check_domains(
        &self,
        state: &MasterState,
        request: &VolumeRequest,
    ) -> Result<(), PolicyError> {
        use VolumeRequest::{Clone, Propose};
        let is_new = |name: &str| state.catalog.named(name).is_none();
        let (policy, borrower) =
            if let Propose(VolumeEntry::CreateWithPolicy { name, policy, .. }) = request
                && is_new(name)
            {
                (policy, None)
            } else if let Clone(entry @ CloneEntry::CreateWithPolicy(new, policy)) = request
                && is_new(&new.name)
            {
                (
                    policy,
                    Some((new.origin.volume, Entry::Clone(entry.clone()))),
                )
            } else if let Propose(entry @ VolumeEntry::Change { id, change, .. }) = request
                && let VolumeChange::SetPolicy(new) = change
                && let Some(old) = state.catalog.policy(*id)
                && (old.replicas, &old.disks) != (new.replicas, &new.disks)
            {
                (new, Some((*id, Entry::Volume(entry.clone()))))
            } else {
                return Ok(());
            };
        let (needed, domains) = (state.check_policy(policy)?, self.domains(state));
        let tier = topology(state, &domains, policy.disks.as_deref());
        let is_as_default =
            needed <= state.chosen().replicas && !topology(state, &domains, None).separates(needed);
        if !tier.separates(needed) && !is_as_default && !planted!("replicas_ignore_domains") {
            let found = tier.machines;
            return Err(match found < needed {
                true => PolicyError::TooFewMachines { needed, found },
                false => PolicyError::UnevenZones { needed },
            });
        }
        borrower.map_or(Ok(()), |(source, entry)| {
            shared_pools::check(state, &domains, (source, policy), entry)
        })
    }

    /// The redundancy that a volume gives up with this policy.
    #[must_use]
    pub fn policy_warnings(&self, state: &MasterState, policy: &Policy) -> Vec<RefusalReason> {
        let (domains, tag) = (self.domains(state), policy.disks.as_deref());
        let count_machines = |tag| {
            let nodes = state.storage_nodes(tag);
            SortedSet::from_iter(nodes.map(|it| domains.physical_machine(it))).len()
        };
        let (machines, copies) = (
            count_machines(tag),
            encryption_checks::plain_copies(state, policy),
        );
        let (replicas, is_chosen) = match policy.replicas {
            Replicas::Count(1) => {
                return Vec::from_iter(copies.into_iter().chain([RefusalReason::OneReplica]));
            }
            Replicas::Count(count) => (usize::from(count), true),
            Replicas::Default | Replicas::All => {
                (state.chosen().replicas, machines < count_machines(None))
            }
        };
        let [tier, all] = [tag, None].map(|it| topology(state, &domains, it));
        let narrow = if is_chosen && machines < replicas {
            Some(RefusalReason::FewMachines { replicas, machines })
        } else {
            let (tag, zones) = (Name(tag.unwrap_or_default().into()), tier.zones);
            (replicas > 1 && tier.is_narrower_than(&all))
                .then_some(RefusalReason::FewZones { tag, zones })
        };
        copies.into_iter().chain(narrow).collect()
    }

    /// The voters of a new pool, running ones first. It gets unreachable ones rather than fewer, as a group keeps them (P2).
    ///
    /// # Errors
    /// If the cluster cannot meet the policy, or no quorum of these nodes is running and has free space.
    pub fn first_nodes(
        &self,
        now: Instant,
        state: &MasterState,
        policy: &Policy,
    ) -> Result<Vec<NodeId>, PolicyError> {
        let voters = state.check_policy(policy)?;
        let survey = Survey::new(self, now, state, None);
        let (nodes, mut layout) = (&survey.nodes, survey.layout());
        // Counting the pools that are being created spreads a burst of them.
        for pool in state.catalog.pools.values() {
            if let PoolPhase::Reserved(first) = &pool.phase {
                let sites =
                    Vec::from_iter(first.voters.values().filter_map(|node| survey.site(*node)));
                layout.first_holders(&sites, sites.len(), None);
            }
        }
        let suitable = state.storage_nodes(policy.disks.as_deref());
        let mut sites = Vec::from_iter(suitable.filter_map(|node| survey.site(node)));
        // A volume that must depend on a node or a zone depends on that of the master, so that another may still fail.
        if let Some(site) = survey.sole_voter_site().filter(|it| sites.contains(it))
            && policy.replicas != Replicas::Count(1)
            && !planted!("sole_voters_scattered")
        {
            sites = Vec::from([site]);
        }
        let zone = survey.indispensable_zone(&survey.groups[0]);
        let mut sites = layout.first_holders(&sites, voters, zone.filter(|_| voters > 1));
        // An even number of copies has a witness as the third voter.
        let witnesses = (0..nodes.len())
            .filter(|site| voters == 2 && nodes[*site].is_witness && nodes[*site].is_enrolled);
        sites.extend(witnesses.min_by_key(|site| !nodes[*site].is_alive()));
        let usable = sites.iter().filter(|site| layout.has_space(**site, 1));
        let (needed, found) = (voters / 2 + 1, usable.count());
        match found >= needed {
            true => Ok(sites.iter().map(|site| nodes[*site].id).collect()),
            false => Err(PolicyError::TooFewRunning { needed, found }),
        }
    }
}

fn topology(state: &MasterState, domains: &Domains, tag: Option<&str>) -> Topology {
    Topology::new(state.storage_nodes(tag).map(|it| domains.of(it)))
}

//! Refuses a policy that would leave an encrypted volume's bytes on plain nodes, or that would weaken the metadata, which
//! only encrypted nodes hold while there is such a volume. Drains and upgrades follow the same rule, [`lacking_replicas`].

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::messages::RefusalReason;
use polyfs_schema::placement::{ENCRYPTED, Tags};
use polyfs_schema::pool::{Policy, PolicyError, Replicas};
use polyfs_schema::request::Space;
use polyfs_schema::time::Instant;
use polyfs_schema::volume::{CloneEntry, NewClone, VolumeChange, VolumeEntry, VolumeRequest};

use super::survey::{NodeSurvey, Survey, target_replica_count};
use super::volume_health::volume_names;
use super::{Controller, abridged};
use crate::domains::{Domain, Topology};
use crate::entry::{Entry, Role};
use crate::state::MasterState;
use crate::state::encryption::{PLAIN_METADATA, holds_metadata};

impl Controller {
    /// Checks a request whose policy has been resolved.
    ///
    /// # Errors
    /// If an encrypted volume would have data that plain nodes may store, or the encrypted nodes are too few for the metadata.
    pub fn check_encryption(
        &self,
        state: &MasterState,
        request: &VolumeRequest,
    ) -> Result<(), PolicyError> {
        use VolumeRequest::{Clone, Propose};
        let is_new = |name: &str| state.catalog.named(name).is_none();
        if let Propose(VolumeEntry::CreateWithPolicy { name, policy, .. }) = request
            && is_new(name)
        {
            self.check_metadata(state, policy)
        } else if let Clone(CloneEntry::CreateWithPolicy(new, policy)) = request
            && is_new(&new.name)
        {
            let mut sources = state.data_sources(new.origin.volume).into_iter();
            if policy.is_encrypted() && !sources.all(|it| has_encrypted_pool(state, it)) {
                return refuse_data(state, origin_name(state, new));
            }
            self.check_change(state, new.replaces.unwrap_or(new.origin.volume), policy)
        } else if let Propose(VolumeEntry::Change { id, change, .. }) = request
            && let VolumeChange::SetPolicy(policy) = change
            && id.pool().is_some()
        {
            // Without plain nodes there are no plain bytes, and the pools that it reads from get its tag.
            let is_exposed = state.plain_nodes().next().is_some()
                || state.data_sources(*id).iter().any(|it| it.pool().is_none());
            if policy.is_encrypted() && !state.is_encrypted(*id) && is_exposed {
                return refuse_data(state, volume_name(state, *id));
            }
            self.check_change(state, *id, policy)
        } else {
            Ok(())
        }
    }

    /// Whether a leader of the metadata reports a member that is not placed, whose node may therefore be a plain one.
    #[must_use]
    pub fn has_stray_metadata(&self, now: Instant, state: &MasterState) -> bool {
        let mut groups = state.groups.iter().filter(|(_, it)| holds_metadata(it));
        groups.any(|(id, group)| {
            let mut members = self
                .leader(now, *id)
                .into_iter()
                .flat_map(|it| &it.2.members);
            members.any(|it| !group.replicas.contains_key(&it.replica))
        })
    }

    /// An unchanged policy is exempt, so that a snapshot can be restored while nodes are missing.
    fn check_change(
        &self,
        state: &MasterState,
        volume: VolumeId,
        new: &Policy,
    ) -> Result<(), PolicyError> {
        match state.catalog.policy(volume) {
            Some(old) if (old.replicas, &old.disks) == (new.replicas, &new.disks) => Ok(()),
            _ => self.check_metadata(state, new),
        }
    }

    /// Checks a policy that would restrict the metadata to the encrypted nodes, or give it more replicas there.
    fn check_metadata(&self, state: &MasterState, policy: &Policy) -> Result<(), PolicyError> {
        if state.level < Level::ENCRYPTED_METADATA {
            return match policy.is_encrypted() {
                true => refuse_plain_nodes(state),
                false => Ok(()),
            };
        }
        let is_restricted =
            state.encrypted_volumes().next().is_some() && !state.keeps_plain_metadata();
        let count = chosen_count(policy);
        let wanted = match (is_restricted, policy.is_encrypted()) {
            (true, _) if count > state.chosen().replicas => count,
            (false, true) => metadata_replicas(state).max(count),
            _ => return Ok(()),
        };
        let domains = self.domains(state);
        let [all, encrypted] = [None, Some(ENCRYPTED)]
            .map(|tag| Vec::from_iter(state.enrolled_nodes(tag).map(|it| domains.of(it))));
        lacking_replicas(wanted, &encrypted, &all)
            .map_or(Ok(()), |needed| Err(PolicyError::NarrowMetadata { needed }))
    }
}

impl Survey<'_> {
    /// The entry that restricts the metadata of an upgraded cluster, once that costs it nothing.
    pub(super) fn end_of_plain_metadata(&self) -> Option<Entry> {
        // The heartbeats tell which nodes share a machine.
        if !self.state.keeps_plain_metadata() || !self.has_all_heartbeats() {
            return None;
        }
        let all = self.domains_of(None, |it| it.is_enrolled);
        let encrypted = self.domains_of(Some(ENCRYPTED), |it| it.is_usable && it.is_alive());
        let is_over = self.state.encrypted_volumes().next().is_none()
            || lacking_replicas(metadata_replicas(self.state), &encrypted, &all).is_none();
        is_over.then(|| Entry::Set {
            name: PLAIN_METADATA.into(),
            value: String::new(),
        })
    }

    /// The risk if the other encrypted nodes are too few for the metadata. The survey must treat `node` as draining.
    pub(super) fn narrowed_by_drain(&self, node: NodeId) -> Option<RefusalReason> {
        let tag = Some(self.state.metadata_tag()?);
        let wanted = metadata_replicas(self.state);
        let after = self.domains_of(tag, |it| it.is_usable);
        let needed = lacking_replicas(wanted, &after, &self.domains_of(None, |it| it.is_usable))?;
        // They may be too few already, which is no reason to keep a node that adds nothing.
        let before = self.domains_of(tag, |it| it.is_usable || it.id == node);
        lacking_replicas(wanted, &after, &before)?;
        let volumes = volume_names(self.state, self.state.encrypted_volumes());
        Some(volumes.map_or_else(
            || RefusalReason::Other(format!("{}", PolicyError::NarrowMetadata { needed })),
            |volumes| RefusalReason::BreaksPolicy { node, volumes },
        ))
    }

    fn domains_of(
        &self,
        tag: Option<&str>,
        counts: impl Fn(&NodeSurvey<'_>) -> bool,
    ) -> Vec<Domain> {
        let nodes = self.nodes.iter();
        let counted = nodes.filter(|it| counts(it) && self.state.has_tag(it.id, tag));
        counted.map(|it| it.domain).collect()
    }
}

/// The replicas that the metadata would have on `all` nodes, unless `some` of them give it as many, on as many machines and in
/// as many zones. Each node is given as its domain.
fn lacking_replicas(wanted: usize, some: &[Domain], all: &[Domain]) -> Option<usize> {
    let (needed, nodes) = (target_replica_count(wanted, all.len()), some.len());
    let [some, all] = [some, all].map(|it| Topology::new(it.iter().copied()));
    let is_enough = nodes >= needed
        && some.machines >= needed.min(all.machines)
        && (some.separates(needed) || !all.separates(needed))
        && (needed == 1 || !some.is_narrower_than(&all));
    (!is_enough).then_some(needed)
}

/// The most voters that the setting or a volume asks for, or that a metadata region has, as in a large cluster.
fn metadata_replicas(state: &MasterState) -> usize {
    let groups = state.groups.values();
    let regions = groups.filter(|it| matches!(it.region, Some((Space::Meta, _))));
    let voters = regions.map(|group| {
        let replicas = group.replicas.values();
        replicas.filter(|it| it.role == Role::Voter).count()
    });
    let demands = state.catalog.policies().map(|(_, it)| chosen_count(it));
    voters
        .chain(demands)
        .fold(state.chosen().replicas, usize::max)
}

fn chosen_count(policy: &Policy) -> usize {
    match policy.replicas {
        Replicas::Count(count) => usize::from(count),
        Replicas::Default | Replicas::All => 0,
    }
}

/// The warning if, with this policy, plain nodes have copies for `--replicas all` but no metadata.
pub(super) fn plain_copies(state: &MasterState, policy: &Policy) -> Option<RefusalReason> {
    let copies_to_plain = |it: &Policy| it.replicas == Replicas::All && !it.is_encrypted();
    let conflicts = match policy.is_encrypted() {
        true => state.catalog.policies().any(|(_, it)| copies_to_plain(it)),
        false => copies_to_plain(policy) && state.encrypted_volumes().next().is_some(),
    };
    let nodes = Vec::from_iter(state.plain_nodes());
    (conflicts && !nodes.is_empty() && state.level >= Level::ENCRYPTED_METADATA).then(|| {
        RefusalReason::PlainCopies {
            nodes: abridged(nodes),
        }
    })
}

fn has_encrypted_pool(state: &MasterState, volume: VolumeId) -> bool {
    let policy = state.pool_policy(volume);
    policy.is_some_and(|it| it.disks.as_deref() == Some(ENCRYPTED))
}

fn volume_name(state: &MasterState, id: VolumeId) -> String {
    state
        .catalog
        .get(id)
        .map(|it| it.label(id))
        .unwrap_or_default()
}

fn origin_name(state: &MasterState, new: &NewClone) -> String {
    let volume = volume_name(state, new.origin.volume);
    match state
        .snapshots
        .get(new.origin)
        .filter(|it| !it.is_temporary)
    {
        Some(snapshot) => format!("{volume}@{}", snapshot.name),
        None => volume,
    }
}

fn refuse_data(state: &MasterState, source_name: String) -> Result<(), PolicyError> {
    match state.level >= Level::ENCRYPTED_METADATA {
        true => Err(PolicyError::PlainData { source_name }),
        false => refuse_plain_nodes(state),
    }
}

/// Below level 11 any node can get metadata, and an earlier release must be able to decode the error.
fn refuse_plain_nodes(state: &MasterState) -> Result<(), PolicyError> {
    let (needed, plain) = (state.nodes.len(), state.plain_nodes().count());
    let known = Tags::from_iter(state.tags.values().flatten().cloned());
    (plain == 0)
        .then_some(())
        .ok_or_else(|| PolicyError::TooFewTagged {
            tag: ENCRYPTED.into(),
            needed,
            found: needed - plain,
            known: Vec::from_iter(known),
        })
}

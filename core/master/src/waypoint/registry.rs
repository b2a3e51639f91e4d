//! A waypoint's table of registered nodes, indexed so that no registration or lookup scans it.

use alloc::string::String;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{ClusterId, StoreId};
use polyfs_schema::time::Instant;
use polyfs_schema::waypoint::Member;

use super::ADDRESSES_MAX;

/// A node's latest registration.
pub(super) struct Registration {
    pub(super) member: Member,
    pub(super) at: Instant,
    /// The claim that created it, until the member registers by itself.
    pub(super) founded_by: Option<u128>,
}

#[derive(Default)]
struct Cluster {
    members: SortedMap<StoreId, Registration>,
    /// The members that claim to be master, by term.
    masters: SortedSet<(u64, StoreId)>,
}

/// The registrations of all clusters; one for each store.
#[derive(Default)]
pub(super) struct Registry {
    /// Only those with members.
    clusters: SortedMap<ClusterId, Cluster>,
    cluster_of: SortedMap<StoreId, ClusterId>,
    by_age: SortedSet<(Instant, StoreId)>,
}

impl Registry {
    pub(super) fn len(&self) -> usize {
        self.cluster_of.len()
    }

    pub(super) fn get(&self, store: StoreId) -> Option<&Member> {
        let cluster = self.clusters.get(self.cluster_of.get(&store)?)?;
        Some(&cluster.members.get(&store)?.member)
    }

    pub(super) fn insert(&mut self, new: Registration) {
        let store = new.member.store;
        self.remove(store);
        self.cluster_of.insert(store, new.member.cluster);
        self.by_age.insert((new.at, store));
        let cluster = self.clusters.entry(new.member.cluster).or_default();
        cluster
            .masters
            .extend(new.member.master_term.map(|term| (term, store)));
        cluster.members.insert(store, new);
    }

    /// Returns the cluster that the store was registered with.
    pub(super) fn remove(&mut self, store: StoreId) -> Option<ClusterId> {
        let id = self.cluster_of.remove(&store)?;
        let cluster = self.clusters.get_mut(&id).expect("the indexes agree");
        let old = cluster.members.remove(&store).expect("the indexes agree");
        self.by_age.remove(&(old.at, store));
        if let Some(term) = old.member.master_term {
            cluster.masters.remove(&(term, store));
        }
        if cluster.members.is_empty() {
            self.clusters.remove(&id);
        }
        Some(id)
    }

    /// Scans the whole table: for bootstrap and recovery only.
    pub(super) fn remove_if(&mut self, matches: impl Fn(&Registration) -> bool) {
        let all = self.clusters.values().flat_map(|it| it.members.values());
        let stores: Vec<StoreId> = all
            .filter(|it| matches(it))
            .map(|it| it.member.store)
            .collect();
        for store in stores {
            self.remove(store);
        }
    }

    pub(super) fn oldest(&self) -> Option<(Instant, StoreId)> {
        self.by_age.first().copied()
    }

    pub(super) fn clusters(&self) -> impl Iterator<Item = ClusterId> {
        self.clusters.keys().copied()
    }

    pub(super) fn has_cluster(&self, cluster: ClusterId) -> bool {
        self.clusters.contains_key(&cluster)
    }

    /// The member with the highest term as master.
    pub(super) fn master(&self, cluster: ClusterId) -> Option<&Member> {
        self.get(self.clusters.get(&cluster)?.masters.last()?.1)
    }

    /// Up to [`ADDRESSES_MAX`] addresses: the master's, then those of the lowest store IDs.
    pub(super) fn addresses(&self, cluster: ClusterId) -> Vec<String> {
        let master = self.master(cluster);
        let all = self
            .clusters
            .get(&cluster)
            .into_iter()
            .flat_map(|it| it.members.values());
        let others = all
            .map(|it| &it.member)
            .filter(|it| master.is_none_or(|master| master.store != it.store));
        master
            .into_iter()
            .chain(others)
            .take(ADDRESSES_MAX)
            .map(|it| it.address.clone())
            .collect()
    }
}

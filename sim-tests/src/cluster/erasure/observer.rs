//! Derives coverage marks from changes in the stored layouts, and waits for states of the blocks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_model::marks::{Marks, Table};
use polyfs_schema::erasure::Block;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::request::ChunkName;

use super::census::Census;
use crate::cluster::{Cluster, PATIENCE, POLL_INTERVAL};

/// The situations that runs with sealing exercise.
pub const MARKS: &Table = &[(
    "erasure",
    &[
        "block sealed",
        "block unsealed",
        "block kept for a snapshot",
        "block in a split",
        "layout on a new replica",
        "seal cancelled",
        "shard moved",
        "shard rebuilt",
        "two disks lost",
        "holder drained",
    ],
)];

/// Shorter than a step of sealing.
const POLL: Duration = Duration::from_millis(10);

pub(super) struct Observer<'a> {
    cluster: &'a Cluster,
    marks: RefCell<Marks>,
    /// Each block as it was last seen.
    blocks: RefCell<SortedMap<ChunkName, (GroupId, Block)>>,
    /// All nodes that ever had a replica of each region.
    replicas: RefCell<BTreeMap<GroupId, BTreeSet<NodeId>>>,
}

impl<'a> Observer<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            marks: Marks::of(MARKS).into(),
            blocks: RefCell::default(),
            replicas: RefCell::default(),
        }
    }

    pub(super) fn mark(&self, mark: &str) {
        self.marks.borrow_mut().note(mark);
    }

    pub(super) fn marks(&self) -> Marks {
        self.marks.borrow().clone()
    }

    /// Counts marks until the simulated time is `end`.
    pub(super) async fn watch(&self, end: Duration) {
        while self.cluster.world.now() < end {
            self.census();
            self.cluster.world.sleep(2 * POLL_INTERVAL).await;
        }
    }

    /// Waits until `check` passes, and panics if it never does.
    pub(super) async fn require(&self, check: impl Fn(&Census) -> Result<(), String>) {
        let Cluster { world, shared, .. } = self.cluster;
        let deadline = world.now() + PATIENCE;
        while let Err(error) = check(&self.census()) {
            assert!(
                world.now() < deadline,
                "{error}\n{}\n{:?}",
                shared.story,
                shared.status.lock()
            );
            world.sleep(POLL_INTERVAL).await;
        }
    }

    /// Watches closely for a state that may be brief.
    pub(super) async fn catch<T>(
        &self,
        limit: Duration,
        find: impl Fn(&Census) -> Option<T>,
    ) -> Option<T> {
        let deadline = self.cluster.world.now() + limit;
        loop {
            let found = find(&self.census());
            if found.is_some() || self.cluster.world.now() >= deadline {
                return found;
            }
            self.cluster.world.sleep(POLL).await;
        }
    }

    pub(super) fn census(&self) -> Census {
        let census = Census::take(&self.cluster.shared);
        let (mut known, mut replicas) = (self.blocks.borrow_mut(), self.replicas.borrow_mut());
        known.retain(|chunk, (_, block)| {
            let is_replicated = census.chunks.contains(chunk) && !census.blocks.contains_key(chunk);
            if is_replicated {
                self.mark(if block.layout.is_some() {
                    "block unsealed"
                } else {
                    "seal cancelled"
                });
            }
            !is_replicated
        });
        for (chunk, (group, block)) in &census.blocks {
            let (old_group, old) = known
                .insert(*chunk, (*group, block.clone()))
                .unwrap_or((*group, Block::default()));
            if old_group != *group {
                self.mark("block in a split");
            }
            // The replicas of a new region appear one after the other.
            if replicas
                .get(group)
                .is_some_and(|it| it.len() >= 3 && !it.is_superset(&census.replicas[group]))
            {
                self.mark("layout on a new replica");
            }
            self.compare(&old, block, &census.running);
        }
        for (group, nodes) in &census.replicas {
            replicas.entry(*group).or_default().extend(nodes);
        }
        census
    }

    fn compare(&self, old: &Block, new: &Block, running: &BTreeSet<NodeId>) {
        if old.deleted.is_none() && new.deleted.is_some() {
            self.mark("block kept for a snapshot");
        }
        match (&old.layout, &new.layout) {
            (Some(old), Some(new)) if old.attempt == new.attempt => {
                for (old, _) in old
                    .shards
                    .iter()
                    .zip(&new.shards)
                    .filter(|(old, new)| old.attempt < new.attempt)
                {
                    self.mark(if running.contains(&old.node) {
                        "shard moved"
                    } else {
                        "shard rebuilt"
                    });
                }
            }
            (_, Some(_)) => self.mark("block sealed"),
            (_, None) => {}
        }
    }
}

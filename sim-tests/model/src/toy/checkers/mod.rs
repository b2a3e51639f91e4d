//! Invariants of a toy cluster's stored state once it is quiescent, one per file.
//!
//! [`crate::linearize`] checks what mounts observed during the run.

mod chunks;
mod orphans;
mod replicas;
mod sizes;
mod tree;

use polyfs_region::mem::MemKv;
use polyfs_schema::kv::KvRead;
use polyfs_schema::request::Space;

use super::World;

impl World {
    /// The violations in the stored state, after [`World::settle`].
    ///
    /// # Panics
    /// If a state cannot be read, which is impossible in memory.
    #[must_use]
    pub fn audit(&self) -> Vec<String> {
        let found = [tree::check, chunks::check, orphans::check]
            .map(|check| check(self).expect("memory does not fail"));
        [replicas::check(self), sizes::check(self), found.concat()].concat()
    }

    /// One replica of each region.
    fn regions(&self, space: Space) -> impl Iterator<Item = &MemKv> {
        let those = self
            .states()
            .filter(move |(group, _)| self.space(*group) == space);
        those.map(|(_, replicas)| replicas[0])
    }

    fn states_of(&self, space: Space) -> Vec<&dyn KvRead> {
        self.regions(space)
            .map(|state| state as &dyn KvRead)
            .collect()
    }
}

//! What must hold of what a toy cluster has stored when it has come to rest: one file for each property.
//!
//! Owns their list. What mounts saw on the way is judged by [`crate::linearize`].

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
    /// What is wrong with what is stored, after [`World::settle`].
    ///
    /// # Panics
    /// When a state can't be read: memory does not fail.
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

//! The names form a connected, acyclic tree, link counts are right, and no rename is half done (P4, P7). `polyfs fsck`
//! runs the same audit.

use polyfs_region::audit;
use polyfs_schema::kv::KvError;
use polyfs_schema::request::Space;

use super::World;

pub(super) fn check(world: &World) -> Result<Vec<String>, KvError> {
    audit::meta(&world.states_of(Space::Meta))
}

//! An unlinked inode is kept only while a live mount has it open (P9).

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_region::orphan;
use polyfs_schema::kv::KvError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::Space;
use polyfs_schema::vfs::{Call, Reply};

use super::World;

pub(super) fn check(world: &World) -> Result<Vec<String>, KvError> {
    let (open, mut found) = (open(world), Vec::new());
    for state in world.regions(Space::Meta) {
        for (ino, sessions) in orphan::list(state, usize::MAX)? {
            if !open.contains(&ino) {
                found.push(format!(
                    "what nobody has open is kept: {ino:?}, for {sessions:?}"
                ));
            }
        }
    }
    Ok(found)
}

/// The open inodes according to the replies that callers got, rather than the mounts' own state.
fn open(world: &World) -> SortedSet<Ino> {
    let mut open = SortedMap::new();
    let events = world.history.events().iter();
    for event in events.filter(|event| !world.dead.contains(&event.client)) {
        let reply = event
            .ended
            .as_ref()
            .and_then(|(_, outcome)| outcome.as_ref().ok());
        match (&event.call, reply) {
            (Call::Open { ino, .. } | Call::OpenDir { ino }, Some(Reply::Opened(handle))) => {
                open.insert((event.client, *handle), *ino)
            }
            (_, Some(Reply::Created(attr, handle))) => {
                open.insert((event.client, *handle), attr.ino)
            }
            (Call::Release { handle, .. } | Call::ReleaseDir { handle }, _) => {
                open.remove(&(event.client, *handle))
            }
            _ => None,
        };
    }
    open.into_values().collect()
}

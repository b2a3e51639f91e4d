//! Whether all replicas of a group hold the same, byte by byte: their records, and the content of their chunks.

use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_region::snapshot::old_pages::OldChunk;
use polyfs_runtime_sim::{SimRuntime, World};
use polyfs_schema::ids::GroupId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::Era;
use polyfs_server::node::Node;

use crate::cluster::Shared;

/// How often, and how long, replicas are waited for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LOOKS: u32 = 600;

/// What differs between replicas that have applied the same.
pub(in crate::cluster) async fn differences(world: &World, shared: &Shared) -> Vec<String> {
    let mut differences = Vec::new();
    for group in shared.groups() {
        for look in 0..LOOKS {
            let Some(difference) = compare(shared, group) else {
                break;
            };
            if look + 1 == LOOKS {
                differences.push(difference);
            }
            world.sleep(POLL_INTERVAL).await;
        }
    }
    differences
}

/// A replica that meets rot here is retired as in any other read, and has to be replaced while it is waited for.
fn compare(shared: &Shared, group: GroupId) -> Option<String> {
    let nodes = shared.nodes.lock();
    let replicas = |node: &Node<SimRuntime>| node.replica(group);
    let replicas: Vec<_> = nodes.values().filter_map(replicas).collect();
    let applied: SortedSet<_> = replicas
        .iter()
        .map(|replica| replica.metrics().borrow_watched().last_applied)
        .collect();
    if applied.len() != 1 {
        return Some(format!("{group}: replicas have applied {applied:?}"));
    }
    let replicas = Vec::from_iter(replicas.into_iter().filter(|it| !it.id().is_witness()));
    let first = replicas.first()?;
    let (from, to) = key::all_of(Kind::TailEnd);
    let ends = first.state().read(|state| state.scan(&from, &to, 1));
    if group != GroupId::MASTER && ends.is_ok_and(|it| !it.is_empty()) {
        shared.seen.mark("size carried by a data entry");
    }
    // The first with itself too: an only replica must at least be readable.
    replicas.iter().find_map(|second| {
        let read = first.state().read(|one| {
            second.state().read(|other| {
                let records = unequal_record(one, other)?;
                match records.is_some() || group == GroupId::MASTER {
                    true => Ok(records),
                    false => unequal_chunk(one, other),
                }
            })
        });
        let wrong = read.unwrap_or_else(|error| Some(format!("can't be read: {error}")))?;
        let (one, other) = (first.id(), second.id());
        Some(format!("{group}: replicas {one} and {other} {wrong}"))
    })
}

/// Panics if replicas store different pages under the same record of an old version. They need not be at rest.
pub(in crate::cluster) fn compare_old_pages(shared: &Shared) {
    let whole = u32::try_from(CHUNK_BYTES).expect("a chunk is small");
    let ((from, to), mut seen) = (key::all_of(Kind::OldChunk), SortedMap::new());
    let groups: Vec<_> = shared
        .nodes
        .lock()
        .values()
        .flat_map(Node::groups)
        .collect();
    for replica in groups
        .iter()
        .map(|it| it.replica())
        .filter(|it| it.group() != GroupId::MASTER)
    {
        // Injected disk faults can make a replica unreadable.
        let _ = replica.state().read(|state| {
            for record in state.scan(&from, &to, usize::MAX)? {
                let old = OldChunk {
                    chunk: key::chunk_name(&record.0).expect("the key names a chunk"),
                    era: Era(key::number(&record.0, 3).expect("the key names an era")),
                };
                let pages = state.read_old_pages(&old, 0, whole)?;
                assert!(
                    *seen.entry(record).or_insert_with(|| pages.clone()) == pages,
                    "replicas differ in {old:?}"
                );
            }
            Ok(())
        });
    }
}

fn unequal_record(one: &dyn KvRead, other: &dyn KvRead) -> Result<Option<String>, KvError> {
    let all = |state: &dyn KvRead| state.scan(&[0], &[0xff; 64], usize::MAX);
    let (first, second) = (all(one)?, all(other)?);
    let at = (0..first.len().max(second.len())).find(|at| first.get(*at) != second.get(*at));
    Ok(at.map(|at| {
        let (first, second) = (first.get(at), second.get(at));
        format!("differ at record {at}: {first:?} and {second:?}")
    }))
}

/// Of regions whose records are equal.
fn unequal_chunk(one: &dyn KvRead, other: &dyn KvRead) -> Result<Option<String>, KvError> {
    let whole = u32::try_from(CHUNK_BYTES).expect("a chunk is small");
    let (from, to) = key::all_of(Kind::Chunk);
    for (record, _) in one.scan(&from, &to, usize::MAX)? {
        let part = |index| key::number(&record, index).expect("the key of a chunk names it");
        let chunk = ChunkName {
            ino: Ino(part(0)),
            number: part(1),
            version: part(2),
        };
        let first = one.read_chunk(&chunk, 0, whole)?;
        let second = other.read_chunk(&chunk, 0, whole)?;
        if first != second {
            let both = first.zip(second);
            let at = both.and_then(|(one, other)| one.iter().zip(&other).position(|(a, b)| a != b));
            return Ok(Some(match at {
                Some(at) => format!("differ at byte {at} of {chunk:?}"),
                None => format!("differ: only one has {chunk:?}"),
            }));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use polyfs_region::mem::MemKv;
    use polyfs_schema::kv::Kv as _;

    use super::*;

    fn region(content: Option<&'static [u8]>) -> MemKv {
        let chunk = ChunkName {
            ino: Ino(7),
            number: 3,
            version: 5,
        };
        let mut state = MemKv::default();
        state.put(&key::chunk(Kind::Chunk, &chunk), b"").unwrap();
        if let Some(content) = content {
            state.write_chunk(&chunk, 70_000, &content.into()).unwrap();
        }
        state
    }

    #[test]
    fn equal_records_hide_no_other_content() {
        let one = region(Some(b"abc"));
        let told = |other: &MemKv| {
            assert_eq!(unequal_record(&one, other).unwrap(), None);
            unequal_chunk(&one, other).unwrap()
        };
        assert_eq!(told(&region(Some(b"abc"))), None);
        assert!(told(&region(Some(b"abd"))).unwrap().contains("byte 70002"));
        assert!(told(&region(None)).unwrap().contains("only one has"));
    }
}

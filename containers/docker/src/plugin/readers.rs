//! Keeps read-only containers from holding an exclusive volume.
//!
//! They get a read-only mount, which the cluster admits beside the writer's. But a request does not name its container, so a
//! reader that starts together with the writer shares the writable mount. If it is left there alone, that mount is stopped,
//! and the agent restarts the reader.

use std::time::{Instant, SystemTime};

use polyfs_supervisor::mounts::Mounts;

use super::catalog::Catalog;
use super::creations::Creations;
use super::{containers, writers};
use crate::host_dir::HostDir;

/// The containers of this host that have or want one volume.
#[derive(Clone, Debug, Default)]
pub(super) struct Demand {
    running_writers: usize,
    starting_writers: usize,
    /// The first process of each.
    running_readers: Vec<i32>,
    starting_readers: usize,
    /// See [`Creations::recent`].
    creations: Vec<bool>,
}

impl Demand {
    /// It has no container if the engine's files are unreadable, so every request then counts as a writer's.
    pub(super) fn read(dir: &HostDir, volume: &str, since: SystemTime) -> Self {
        let mut demand = Self::default();
        let Ok(directory) = containers::directory(dir) else {
            return demand;
        };
        let all = writers::read_with_readers(&directory, "", since).unwrap_or_default();
        for container in all.iter().filter(|it| it.volume == volume) {
            match (container.can_write(), container.is_starting) {
                (true, true) => demand.starting_writers += 1,
                (true, false) => demand.running_writers += 1,
                (false, true) => demand.starting_readers += 1,
                (false, false) => demand.running_readers.extend(container.pid),
            }
        }
        demand.creations = Creations(Some(directory)).recent(volume);
        demand
    }

    /// Whether a read-only mount serves every container that the request may be for. A creation copies only into a volume
    /// without files.
    pub(super) fn is_read_only(&self, has_files: bool) -> bool {
        let may_write =
            self.starting_writers > 0 || self.creations.iter().any(|writes| *writes || !has_files);
        !may_write && self.starting_readers + self.creations.len() > 0
    }

    pub(super) const fn writers(&self) -> usize {
        self.running_writers + self.starting_writers
    }

    /// Whether the only writer is starting, and readers have or want the volume too.
    pub(super) const fn is_writer_among_readers(&self) -> bool {
        self.running_writers == 0
            && self.starting_writers == 1
            && self.starting_readers + self.running_readers.len() > 0
    }

    const fn has_only_running_readers(&self) -> bool {
        self.writers() + self.starting_readers + self.creations.len() == 0
    }
}

/// Stops the writable mounts of exclusive volumes that only readers have.
pub(super) async fn evict(dir: &HostDir, catalog: &Catalog, mounts: &Mounts, since: SystemTime) {
    for source in mounts.active().into_iter().map(|it| it.source) {
        if source.is_read_only || !catalog.is_exclusive(&source.volume) {
            continue;
        }
        let (surveyed, demand) = (Instant::now(), Demand::read(dir, &source.volume, since));
        if demand.has_only_running_readers()
            && mounts
                .evict(&source, &demand.running_readers, surveyed)
                .await
        {
            tracing::info!(
                volume = source.volume,
                "freed an exclusive volume that only read-only containers had; the agent restarts them"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_read_only_unless_any_candidate_may_write() {
        for (starting_writers, starting_readers, creations, has_files, expected) in [
            (0, 1, vec![], false, true),
            (0, 0, vec![false], true, true),
            // `docker cp`
            (0, 0, vec![], true, false),
            (1, 1, vec![], true, false),
            (0, 1, vec![true], true, false),
            // The first fill
            (0, 0, vec![false], false, false),
        ] {
            let demand = Demand {
                running_writers: 1,
                starting_writers,
                starting_readers,
                creations,
                ..Demand::default()
            };
            assert_eq!(demand.is_read_only(has_files), expected, "{demand:?}");
            assert!(!demand.is_writer_among_readers());
        }
    }
}

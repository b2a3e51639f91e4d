//! Warns of a new volume with a removed one's name. A container's start creates one, which hides the removal.

use std::collections::BTreeMap;
use std::fmt;

use polyfs_cli_support::format::{bytes, utc};
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::VolumeInfo;

use crate::advice::Remedy;

/// A name whose earlier data can still be restored.
#[derive(Clone)]
pub(crate) struct Recreated {
    /// The last removed volume of that name, preferably one with files.
    removed: VolumeInfo,
    purge_at: Timestamp,
    /// How many removed volumes have the name.
    count: usize,
}

impl Recreated {
    /// One for each name. `volumes` are in the order of their IDs.
    pub(crate) fn find(volumes: &[VolumeInfo]) -> Vec<Self> {
        let live = volumes.iter().filter(|it| it.is_live());
        let live: BTreeMap<_, _> = live.map(|it| (&it.record.name, it)).collect();
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for old in volumes {
            if let Some(purge_at) = old.record.phase.purge_at()
                && live
                    .get(&old.record.name)
                    .is_some_and(|it| is_newer(it, old))
            {
                found
                    .entry(&old.record.name)
                    .or_default()
                    .push((old, purge_at));
            }
        }
        let warnings = found.values().filter_map(|all| {
            let &(removed, purge_at) = all.iter().max_by_key(|(it, _)| it.usage.files > 1)?;
            Some(Self {
                removed: removed.clone(),
                purge_at,
                count: all.len(),
            })
        });
        warnings.collect()
    }

    pub(crate) fn remedy(&self) -> Remedy {
        let VolumeInfo { id, record, .. } = &self.removed;
        let (name, label) = (&record.name, record.label(*id));
        Remedy::Fixed(
            format!(
                "If that was intended, `polyfs volume remove {label} --now` deletes the old data. To put it back in place of the new, stop the programs that use it, and run `polyfs volume remove {name}` and `polyfs volume restore {label}`. To keep both:"
            ),
            format!(
                "polyfs volume restore {label} --as {name:.200}.old-{}",
                id.0
            ),
        )
    }

    pub(crate) fn name(&self) -> &str {
        &self.removed.record.name
    }
}

/// An older volume holds the name if it was put back. A snapshot restore or a copy then raises its ID, but keeps its
/// time of creation.
fn is_newer(live: &VolumeInfo, removed: &VolumeInfo) -> bool {
    let times = live.record.created.zip(removed.record.created);
    live.id > removed.id && times.is_none_or(|(live, removed)| live >= removed)
}

impl fmt::Display for Recreated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "volume {} was removed and created again; its old data ({}) will be deleted at {}",
            self.removed.record.name,
            bytes(self.removed.usage.bytes),
            utc(self.purge_at)
        )?;
        match self.count {
            1 => Ok(()),
            count => write!(
                f,
                "; `polyfs volume list --all` shows all {count} removed volumes of that name"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::VolumeId;
    use polyfs_schema::volume::{Phase, Usage, VolumeRecord};

    use super::*;

    const REMOVED: Phase = Phase::Removed {
        purge_at: Timestamp {
            seconds: 99,
            nanos: 0,
        },
    };

    /// Takes each volume's name, phase, creation time and inodes. Returns the indexes of those that are warned of.
    fn warned(volumes: &[(&str, Phase, i64, u64)]) -> Vec<u32> {
        let all = (0..)
            .zip(volumes)
            .map(|(id, &(name, phase, seconds, files))| VolumeInfo {
                id: VolumeId(id),
                record: VolumeRecord {
                    phase,
                    created: Some(Timestamp { seconds, nanos: 0 }),
                    ..VolumeRecord::plain(name.into())
                },
                usage: Usage { bytes: 0, files },
                mounts: Vec::new(),
            });
        let found = Recreated::find(&Vec::from_iter(all));
        found.iter().map(|it| it.removed.id.0).collect()
    }

    #[test]
    fn the_warning_names_the_last_removed_volume_with_files() {
        let (full, empty) = (("db", REMOVED, 1, 9), ("db", REMOVED, 2, 1));
        let new = ("db", Phase::Ready, 3, 1);
        assert_eq!(warned(&[empty, new]), [0]);
        assert_eq!(warned(&[full, full, empty, new]), [1]);
    }

    #[test]
    fn a_removal_purge_or_restore_alone_is_no_warning() {
        let (first, mistake) = (("db", Phase::Ready, 1, 9), ("db", REMOVED, 2, 1));
        for volumes in [
            [mistake, ("other", Phase::Ready, 3, 1)],
            [("db", Phase::Purging, 0, 9), first],
            [("db.before-restore-0", REMOVED, 1, 9), first],
            [first, mistake],
            [mistake, first],
        ] {
            assert!(warned(&volumes).is_empty(), "{volumes:?}");
        }
    }
}

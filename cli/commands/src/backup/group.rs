//! Takes the snapshots for the backups of several volumes at one instant, and tells which volumes belong together.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_access::volume::{claims, declarations};
use polyfs_access::{placement, snapshot};
use polyfs_backup::Group;
use polyfs_docker::declared::Source;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::{GROUP_MAX, SnapshotError, SnapshotInfo};
use polyfs_schema::volume::VolumeInfo;

use super::Interrupted;
use super::create::{Runner, label};
use super::snapshots::Snapshots;
use crate::cluster::ClusterAccess;
use crate::transfer::outage::Outages;

const OUTAGE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Which volumes one application uses.
pub(super) struct Applications {
    /// The stack, Compose project or namespace of each volume that has one.
    stacks: BTreeMap<VolumeId, String>,
    /// The user has listed the volumes, so all belong together.
    is_one: bool,
}

impl Applications {
    /// Without a response, the names alone decide.
    pub(super) async fn fetch(access: &ClusterAccess, is_one: bool) -> Self {
        let declared = declarations::list(access)
            .await
            .unwrap_or_default()
            .into_iter();
        let declared = declared.filter_map(|(id, it)| Some((id, Source::of(&it).stack()?)));
        let claimed = claims::list(access).await.unwrap_or_default().into_iter();
        let claimed = claimed.filter_map(|(id, it)| Some((id, it.name.split_once('/')?.0.into())));
        let stacks = declared.chain(claimed).collect();
        Self { stacks, is_one }
    }

    /// It is equal for the volumes of one application. Docker names those of a stack `STACK_NAME`.
    pub(super) fn key<'a>(&'a self, volume: &'a VolumeInfo) -> &'a str {
        match self.stacks.get(&volume.id) {
            _ if self.is_one => "",
            Some(stack) => stack,
            None => volume.record.name.split('_').next().unwrap_or_default(),
        }
    }

    /// What the backup of `volume` records, if it is meant to be of one instant with those of `all`.
    pub(super) fn group(&self, volume: &VolumeInfo, all: &[VolumeInfo]) -> Group {
        let related = all.iter().filter(|it| self.key(it) == self.key(volume));
        Group {
            stack: self.stacks.get(&volume.id).cloned(),
            volumes: related.map(|it| it.record.name.clone()).collect(),
        }
    }

    /// As few groups as the master accepts. Only an application that is too large for one is divided.
    fn batches<'a>(&self, mut all: Vec<&'a VolumeInfo>) -> Vec<Vec<&'a VolumeInfo>> {
        all.sort_by(|a, b| self.key(a).cmp(self.key(b)));
        let mut batches: Vec<Vec<_>> = Vec::new();
        for part in all
            .chunk_by(|a, b| self.key(a) == self.key(b))
            .flat_map(|it| it.chunks(GROUP_MAX))
        {
            match batches.last_mut() {
                Some(last) if last.len() + part.len() <= GROUP_MAX => last.extend(part),
                _ => batches.push(part.to_vec()),
            }
        }
        batches
    }
}

/// The snapshots that await their backups, or why a volume got none. A volume that is missing takes its own.
#[derive(Default)]
pub(super) struct Taken(pub(super) BTreeMap<VolumeId, Result<SnapshotInfo, SnapshotError>>);

impl Taken {
    /// A volume that is unavailable, or prevents the snapshots, is left out so that it stops no other.
    pub(super) async fn take(
        &mut self,
        runner: &mut Runner<'_>,
        applications: &Applications,
        volumes: Vec<&VolumeInfo>,
        outages: &mut Outages,
    ) -> anyhow::Result<()> {
        let (repository, access) = (runner.connect().await?, &runner.access.clone());
        let target = label(&runner.site.target);
        let name = |volume: &&VolumeInfo| {
            let prefix = repository.snapshot_prefix(&volume.record.name);
            (
                volume.id,
                Snapshots::new(access, volume, &target).new_name(&prefix),
            )
        };
        for mut batch in applications.batches(volumes) {
            loop {
                outages
                    .settle(access, &Vec::from_iter(batch.iter().map(|it| it.id)))
                    .await;
                batch.retain(|it| !outages.contains(it.id) && !self.0.contains_key(&it.id));
                if batch.is_empty() {
                    break;
                }
                let result = tokio::select! {
                    result = snapshot::create_group(access, batch.iter().map(name).collect()) => result,
                    // A snapshot waits for the volume's writers, which an outage blocks.
                    () = until_outage(access, &batch) => continue,
                    () = runner.signals.wait() => return Err(Interrupted.into()),
                };
                match result {
                    Ok(all) => self
                        .0
                        .extend(all.into_iter().map(|it| (it.id.volume, Ok(it)))),
                    Err(failure) => self.0.extend(
                        failure
                            .volumes
                            .iter()
                            .map(|id| (*id, Err(failure.error.clone()))),
                    ),
                }
                if batch.iter().all(|it| self.0.contains_key(&it.id)) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Removes the snapshots that no backup has used. The next backups remove any that remain.
    pub(super) async fn discard(self, access: &ClusterAccess) {
        for unused in self.0.into_values().flatten() {
            if snapshot::remove(access, unused.id).await == Err(SnapshotError::Unavailable) {
                break;
            }
        }
    }
}

async fn until_outage(access: &ClusterAccess, volumes: &[&VolumeInfo]) {
    loop {
        tokio::time::sleep(OUTAGE_POLL_INTERVAL).await;
        let outages = placement::outages(access).await;
        if volumes.iter().any(|it| outages.contains_key(&it.id)) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::volume::{Usage, VolumeRecord};

    use super::*;

    #[test]
    fn a_batch_ends_between_two_stacks() {
        let volume = |id: u32| VolumeInfo {
            id: VolumeId(id),
            record: VolumeRecord::plain(format!("stack{}_{id}", id % 3)),
            usage: Usage::default(),
            mounts: Vec::new(),
        };
        let all = Vec::from_iter((0..300).map(volume));
        for (is_one, sizes, related) in [(false, [200, 100], 100), (true, [256, 44], 300)] {
            let applications = Applications {
                stacks: BTreeMap::new(),
                is_one,
            };
            assert!(
                applications
                    .batches(all.iter().collect())
                    .iter()
                    .map(Vec::len)
                    .eq(sizes)
            );
            assert_eq!(applications.group(&all[0], &all).volumes.len(), related);
        }
    }
}

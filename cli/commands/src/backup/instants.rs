//! Chooses the backups to restore, so that the volumes of an application come back from one instant.
//!
//! An instant is *complete* if the repository has a backup of its snapshots for each volume of its [`Group`]. One that a
//! failure or the loss of the cluster has interrupted is not.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_backup::{Error, Group, Repository, Summary};
use polyfs_cli_support::format::utc;
use polyfs_cli_support::output;
use polyfs_schema::ids::ClusterId;

type Instant = (ClusterId, u64);
type GroupOf<'a> = &'a dyn Fn(&Summary) -> Result<Group, Error>;

const fn instant(backup: &Summary) -> Instant {
    (backup.snapshot.cluster, backup.snapshot.nonce)
}

/// The restore itself warns of damaged extras.
pub(super) fn group_of(repository: &Repository, backup: &Summary) -> Result<Group, Error> {
    match repository.extras(&backup.id) {
        Err(error) if error.is_damage() => Ok(Group::default()),
        extras => Ok(extras?.group.unwrap_or_default()),
    }
}

pub(super) struct Instants<'a, 'g> {
    /// By volume, and oldest first.
    backups: &'a [Summary],
    present: BTreeSet<(Instant, &'a str)>,
    group_of: GroupOf<'g>,
}

impl<'a, 'g> Instants<'a, 'g> {
    pub(super) fn new(backups: &'a [Summary], group_of: GroupOf<'g>) -> Self {
        let present = backups
            .iter()
            .map(|it| (instant(it), it.volume.as_str()))
            .collect();
        Self {
            backups,
            present,
            group_of,
        }
    }

    fn series(&self) -> impl Iterator<Item = &'a [Summary]> + use<'a> {
        self.backups.chunk_by(|a, b| a.volume == b.volume)
    }

    /// A volume of the backup's group that has no backup of its instant.
    fn missing(&self, backup: &Summary, group: &Group) -> Option<String> {
        let mut volumes = group.volumes.iter();
        volumes
            .find(|it| !self.present.contains(&(instant(backup), it)))
            .cloned()
    }

    /// The newest backup of a complete instant, or else the newest. It passes over a cluster that has only empty backups of
    /// the volume, and if it `needs_group`, over a backup that was made alone.
    fn choose(
        &self,
        series: &'a [Summary],
        needs_group: bool,
    ) -> Result<(&'a Summary, Group), Error> {
        let filled = series.iter().rfind(|it| it.entries > 1);
        let cluster = filled.or(series.last()).map(|it| it.snapshot.cluster);
        let mut newest: Option<(&Summary, Group)> = None;
        for backup in series
            .iter()
            .rev()
            .filter(|it| Some(it.snapshot.cluster) == cluster)
        {
            let group = (self.group_of)(backup)?;
            if self.missing(backup, &group).is_none() && !(needs_group && group.volumes.is_empty())
            {
                if let Some((Summary { id, volume, .. }, _)) = &newest {
                    output::notice(&format!(
                        "warning: volume {volume} comes from {}, because its newer backup {id} is not of one instant with the other volumes",
                        utc(backup.created)
                    ));
                }
                return Ok((backup, group));
            }
            newest.get_or_insert((backup, group));
        }
        Ok(newest.expect("a series has a backup"))
    }

    /// A backup of every volume.
    pub(super) fn of_all(&self) -> Result<Vec<&'a Summary>, Error> {
        let mut stacks = BTreeMap::<_, Vec<_>>::new();
        let mut all = Vec::new();
        for series in self.series() {
            let (backup, group) = self.choose(series, false)?;
            stacks.entry(group.stack).or_default().push(backup);
            all.push(backup);
        }
        stacks.remove(&None);
        stacks.values().for_each(|it| warn_if_apart(it));
        Ok(all)
    }

    /// The series of a stack's volumes. Where the backups name no stack, Docker's prefix decides.
    fn series_of(&self, stack: &str) -> Result<Vec<&'a [Summary]>, Error> {
        let mut all = Vec::new();
        for series in self.series() {
            let newest = series.last().expect("a series has a backup");
            let is_member = match (self.group_of)(newest)?.stack {
                Some(known) => known == stack,
                None => newest.volume.starts_with(&format!("{stack}_")),
            };
            all.extend(is_member.then_some(series));
        }
        Ok(all)
    }

    /// A backup of every volume of a stack. It fails if two that were meant to be of one instant are not: the repository
    /// cannot tell a volume that was removed from one whose backups have stopped.
    pub(super) fn of_stack(&self, stack: &str) -> Result<Vec<&'a Summary>, Error> {
        let series = self.series_of(stack)?.into_iter();
        let all: Vec<_> = series
            .map(|it| self.choose(it, true))
            .collect::<Result<_, _>>()?;
        for (backup, group) in &all {
            let mut others = all.iter().map(|it| it.0);
            if let Some(other) = others
                .find(|it| group.volumes.contains(&it.volume) && instant(it) != instant(backup))
            {
                let [first, second] = [*backup, other]
                    .map(|it| format!("{} has {} of {}", it.volume, it.id, utc(it.created)));
                return Err(Error::NoBackup(format!(
                    " that is the newest of the whole stack: {first}, but {second}; choose the instant with --backup ID"
                )));
            }
        }
        let all = Vec::from_iter(all.into_iter().map(|it| it.0));
        warn_if_apart(&all);
        Ok(all)
    }

    /// A stack's backups of the same instant as the backup `id`.
    pub(super) fn of_stack_at(&self, stack: &str, id: &str) -> Result<Vec<&'a Summary>, Error> {
        let named = self.backups.iter().find(|it| it.id == id);
        let named = named.ok_or_else(|| Error::NoBackup(format!(" {id}")))?;
        let group = (self.group_of)(named)?;
        let mut all = Vec::new();
        for series in self.series_of(stack)? {
            let volume = &series[0].volume;
            match series.iter().find(|it| instant(it) == instant(named)) {
                Some(backup) => all.push(backup),
                None if group.volumes.is_empty() || group.volumes.contains(volume) => {
                    return Err(Error::NoBackup(format!(
                        " of {volume} at the instant of {id}"
                    )));
                }
                None => output::notice(&format!(
                    "warning: volume {volume} was not backed up with {id}, and stays as it is"
                )),
            }
        }
        Ok(all)
    }
}

fn warn_if_apart(backups: &[&Summary]) {
    if backups.iter().any(|it| instant(it) != instant(backups[0])) {
        let times = backups
            .iter()
            .map(|it| format!("{} at {}", it.volume, utc(it.created)));
        output::notice(&format!(
            "warning: these backups are not of one instant, so check any application that uses several of them: {}",
            Vec::from_iter(times).join(", ")
        ));
    }
}

#[cfg(test)]
mod tests {
    use polyfs_backup::{SnapshotId, VolumeOptions};
    use polyfs_schema::ids::VolumeId;
    use polyfs_schema::snapshot::{Era, VolumeEra};
    use polyfs_schema::time::Timestamp;

    use super::*;

    #[test]
    fn a_stack_comes_from_its_newest_complete_instant() {
        let backup = |(volume, nonce): (&str, u64)| {
            let era = VolumeEra {
                volume: VolumeId(2),
                era: Era(nonce),
            };
            let id = SnapshotId {
                cluster: ClusterId(1),
                era,
                nonce,
            };
            Summary::new(volume, id, Timestamp::default(), VolumeOptions::default())
        };
        // The third run was interrupted, and the fourth backup was made by hand.
        let all = [
            ("blog_db", 3),
            ("shop_db", 1),
            ("shop_db", 2),
            ("shop_db", 3),
            ("shop_db", 4),
            ("shop_wal", 1),
            ("shop_wal", 2),
        ]
        .map(backup);
        let group_of = |it: &Summary| {
            let volumes = match (it.volume.as_str(), it.snapshot.nonce) {
                (_, 4) => vec![],
                ("blog_db", _) => vec!["blog_db".into()],
                _ => vec!["shop_db".into(), "shop_wal".into()],
            };
            Ok(Group {
                stack: None,
                volumes,
            })
        };
        let nonces =
            |chosen: Vec<&Summary>| Vec::from_iter(chosen.iter().map(|it| it.snapshot.nonce));
        let instants = Instants::new(&all, &group_of);
        assert_eq!(nonces(instants.of_stack("shop").unwrap()), [2, 2]);
        assert_eq!(nonces(instants.of_all().unwrap()), [3, 4, 2]);
        assert_eq!(
            nonces(instants.of_stack_at("shop", &all[1].id).unwrap()),
            [1, 1]
        );
        assert!(instants.of_stack_at("shop", &all[3].id).is_err());
        assert!(instants.of_stack("sho").unwrap().is_empty());
        let apart = [all[3].clone(), all[6].clone()];
        assert!(Instants::new(&apart, &group_of).of_stack("shop").is_err());
    }
}

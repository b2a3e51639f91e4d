//! Checks the volumes: lost writes, limits, mirrors and backups.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_cli_support::format::{counted, span};
use polyfs_schema::messages::List;
use polyfs_schema::volume::backup::BackupInfo;
use polyfs_schema::volume::{Phase, VolumeInfo};

use super::Finding;
use super::code::Code;
use crate::advice::{Job, Remedy, shell_word};
use crate::status::backups::age_limit_seconds;
use crate::status::facts::Facts;
use crate::status::mirrors::{MirrorRow, MirrorState};
use crate::status::mounts::location;
use crate::volume::recreated::Recreated;
use crate::volume::status::quota_warning;

/// The most volumes without a backup that are named.
const NAMED_MAX: usize = 10;
/// The most causes in the message about one target.
const ERRORS_MAX: usize = 3;

pub(super) fn check(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    for (mount, age) in facts.mounts.0.iter().flat_map(|it| &it.losses) {
        let is_past = age.as_secs() > 3600;
        let (volume, age, place) = (&mount.volume, span(age.as_secs()), location(mount));
        let text = format!("buffered writes to volume {volume} were lost {age} ago at {place}");
        let advice = "The mount's log names the files and the cause. Write them again, and check that the volume has space:";
        let show = format!("polyfs volume show {}", shell_word(volume, "VOLUME"));
        let finding = Code::WritesLost.warning(text, (advice, show.as_str()));
        found.push(Finding {
            is_past,
            ..finding.volume(volume).detail(&place)
        });
    }
    found.extend(facts.mirrors.rows().iter().flatten().filter_map(mirror));
    let backups = facts.backups.0.as_deref().unwrap_or_default();
    found.extend(backups.iter().filter_map(backup));
    found.extend(first_backups(backups));
    let Some(listing) = &facts.volumes else {
        return found;
    };
    for volume in &listing.volumes {
        let quota = quota_warning(volume);
        let finding = quota.map(|(text, remedy)| Code::QuotaNearlyFull.warning(text, remedy));
        found.extend(finding.map(|it| it.volume(&volume.record.name)));
    }
    for limit in listing.limit_warnings() {
        let finding = Code::SnapshotLimit.warning(limit.to_string(), limit.remedy());
        found.push(finding.volume(&limit.volume));
    }
    for old in Recreated::find(&listing.volumes) {
        let finding = Code::RecreatedVolume.warning(old.to_string(), old.remedy());
        found.push(finding.volume(old.name()));
    }
    found.extend(without_backup(&listing.volumes, backups));
    found
}

fn mirror(mirror: &MirrorRow) -> Option<Finding> {
    let (volume, target, state) = (&mirror.volume, &mirror.target, mirror.state.name());
    let is_unreachable = mirror.state == MirrorState::Unreachable;
    let silence = is_unreachable.then_some("its process does not report");
    let cause = mirror.error.as_deref().or(silence)?;
    let text = format!("the mirror of {volume} at {target} is {state}: {cause}");
    let remedy = Remedy::RestartMirror(Job::new(&mirror.host, volume, target));
    let finding = Code::MirrorFailing.warning(text, remedy);
    Some(finding.volume(volume).detail(target))
}

fn backup(info: &BackupInfo) -> Option<Finding> {
    let (volume, target) = (&info.volume, &info.key.target);
    let text = match (&info.record.error, info.age_seconds) {
        (Some(error), Some(_)) => format!("the backup of {volume} on {target} is failing: {error}"),
        (None, Some(age)) if age > age_limit_seconds(info) => {
            format!(
                "the last backup of {volume} on {target} is {} old",
                span(age)
            )
        }
        _ => return None,
    };
    let remedy = Remedy::RetryBackup(Job::new(&info.record.host, volume, target));
    let finding = Code::BackupBehind.warning(text, remedy);
    Some(finding.volume(volume).detail(target))
}

/// One for each target, since a mistyped one fails for all volumes.
fn first_backups(all: &[BackupInfo]) -> impl Iterator<Item = Finding> {
    let mut failed = BTreeMap::<_, Vec<_>>::new();
    for info in all {
        if info.record.error.is_some() && info.age_seconds.is_none() {
            failed.entry(&info.key.target).or_default().push(info);
        }
    }
    failed.into_iter().map(|(target, series)| {
        let names = List::abridged(series.iter().map(|it| &it.volume).collect(), NAMED_MAX);
        let errors = BTreeSet::from_iter(series.iter().filter_map(|it| it.record.error.as_deref()));
        let errors = Vec::from_iter(errors.into_iter().take(ERRORS_MAX)).join("; ");
        let text = format!("the first backup of {names} on {target} failed: {errors}");
        let mut job = Job::new(&series[0].record.host, &series[0].volume, target);
        job.is_target_unused =
            all.iter().filter(|it| it.key.target == *target).count() == series.len();
        let finding = Code::BackupBehind.warning(text, Remedy::RetryBackup(job));
        finding.detail(target)
    })
}

/// Only a cluster that makes backups is warned. The volume `default` cannot be removed, and so counts only with files.
fn without_backup(volumes: &[VolumeInfo], backups: &[BackupInfo]) -> Option<Finding> {
    let model = backups.iter().find(|it| it.record.last.is_some())?;
    let missing = volumes.iter().filter(|volume| {
        volume.record.phase == Phase::Ready
            && (volume.record.name != "default" || volume.usage.files > 1)
            && backups.iter().all(|it| it.key.volume != volume.id)
    });
    let names = Vec::from_iter(missing.map(|it| it.record.name.as_str()));
    let job = Job::new(&model.record.host, names.first()?, &model.key.target);
    let count = counted(names.len(), "volume has", "volumes have");
    let text = format!("{count} no backup: {}", List::abridged(names, NAMED_MAX));
    Some(Code::NoBackup.warning(text, Remedy::FirstBackup(job)))
}

//! The summary of volumes in `polyfs status`, and the warning of a quota.

use polyfs_cli_support::format::bytes;
use polyfs_schema::volume::VolumeInfo;

use super::{Listing, exact_size};
use crate::advice::{Remedy, shell_word};
use crate::volume::space::SpaceSummary;

/// The lines of `polyfs status`, each after a newline.
pub(crate) fn status_text(listing: &Listing) -> String {
    let Listing { volumes, settings } = listing;
    let (live, removed): (Vec<_>, Vec<_>) = volumes.iter().partition(|it| it.is_live());
    let mut text = listing
        .space()
        .map_or_else(String::new, SpaceSummary::to_text);
    if volumes.len() > 1 {
        let mounted = live.iter().filter(|it| !it.mounts.is_empty()).count();
        text += &format!("\nvolumes: {}, {mounted} mounted", live.len());
    }
    if !removed.is_empty() {
        let held = removed
            .iter()
            .map(|it| match settings.space_of(it.id) {
                Some(space) => space.file_bytes.saturating_add(space.snapshot_bytes),
                None => it.usage.bytes,
            })
            .fold(0, u64::saturating_add);
        text += &format!(
            "; {} removed, still holding {} (see `polyfs volume list --all`)",
            removed.len(),
            bytes(held)
        );
    }
    text
}

/// The text and the remedy for a volume that has used 90% of either limit.
pub(crate) fn quota_warning(volume: &VolumeInfo) -> Option<(String, Remedy)> {
    let (name, quota, usage) = (&volume.record.name, volume.record.quota, volume.usage);
    let percent =
        |used: u64, limit: Option<u64>| (u128::from(used) * 100).checked_div(limit?.into());
    let (size, files) = (
        percent(usage.bytes, quota.bytes),
        percent(usage.files, quota.files),
    );
    let used = size.max(files).filter(|it| *it >= 90 && volume.is_live())?;
    let (flag, value) = match size >= files {
        true => ("size", doubled_size(quota.bytes?, usage.bytes)),
        false => (
            "files",
            quota.files?.max(usage.files).saturating_mul(2).to_string(),
        ),
    };
    let command = format!(
        "polyfs volume set {} --{flag} {value}",
        shell_word(name, "VOLUME")
    );
    let remedy = Remedy::Fixed("Delete files, or raise the quota.".into(), command);
    Some((format!("volume {name} uses {used}% of its quota"), remedy))
}

/// A multiple of `limit` that leaves space, as the value of a flag.
pub(super) fn doubled_size(limit: u64, used: u64) -> String {
    let factor = (used / limit.max(1)).max(1).saturating_mul(2);
    exact_size(limit.max(1).saturating_mul(factor)).replace(' ', "")
}

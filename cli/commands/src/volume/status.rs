//! The summary of volumes in `polyfs status`.

use polyfs_cli_support::format::bytes;

use super::{Listing, quota_warning};
use crate::volume::snapshot_limit::LimitWarning;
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
    volumes
        .iter()
        .filter_map(quota_warning)
        .chain(listing.limit_warnings().iter().map(LimitWarning::to_line))
        .fold(text, |text, line| text + "\n" + &line)
}

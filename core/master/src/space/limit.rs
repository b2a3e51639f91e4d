//! Chooses the scheduled snapshots to remove when a volume's snapshots exceed their limit.

use alloc::vec;
use alloc::vec::Vec;

use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::{SnapshotInfo, SnapshotTable, Trim};
use polyfs_schema::volume::Phase;

use super::eras::{Eras, is_cloned};
use super::ledger::SpaceLedger;
use crate::snapshot::Scheduler;
use crate::state::MasterState;

/// The removals that are due. A missing or old report only lowers a total, and so delays them.
#[must_use]
pub fn trims(ledger: &SpaceLedger, state: &MasterState) -> Vec<Trim> {
    // Retention goes first, because it may free enough.
    let expired = Scheduler::expired(&state.catalog, &state.snapshots);
    let limits = state.catalog.snapshot_limits.iter().filter(|(id, _)| {
        state
            .catalog
            .get(**id)
            .is_some_and(|it| it.phase == Phase::Ready)
            && expired.iter().all(|it| it.volume != **id)
    });
    limits
        .filter_map(|(id, limit)| trim(ledger, state.snapshots.table(*id), *id, limit.bytes))
        .collect()
}

/// The fewest oldest snapshots that bring the total within the limit, or else as close to it as possible.
fn trim(ledger: &SpaceLedger, table: &SnapshotTable, volume: VolumeId, limit: u64) -> Option<Trim> {
    let (mut rows, named) = (
        ledger.old_data(volume),
        Eras::of(table, &|it| !it.is_temporary),
    );
    rows.retain(|(span, _)| named.any_in(span));
    let total: u64 = rows.iter().map(|(_, bytes)| bytes).sum();
    let excess = total.checked_sub(limit)?;

    // A schedule always leaves one state to return to.
    let newest = table
        .snapshots
        .values()
        .rfind(|it| it.interval().is_some())?
        .id;
    let may_go = |it: &SnapshotInfo| it.interval().is_some() && it.id != newest && !is_cloned(it);
    let candidates = Eras::of(table, &may_go);
    let permanent = Eras::of(table, &|it| {
        is_cloned(it) || !(it.is_temporary || may_go(it))
    });
    // What each candidate frees once the older ones are gone.
    let mut gains = vec![0; candidates.0.len()];
    for (span, bytes) in rows.iter().filter(|(span, _)| !permanent.any_in(span)) {
        gains[candidates.within(span).next_back()?] += bytes;
    }

    let (mut wanted, mut eras) = (excess.min(gains.iter().sum()), Vec::new());
    for (era, gain) in candidates.0.into_iter().zip(gains) {
        // A mounted snapshot goes later, and no newer one goes in its place.
        if wanted > 0 && table.snapshots[&era].holders.is_empty() {
            eras.push(era);
        }
        wanted = wanted.saturating_sub(gain);
    }
    (!eras.is_empty()).then_some(Trim {
        volume,
        limit,
        revision: table.revision,
        eras,
    })
}

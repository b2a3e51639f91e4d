//! The mass-delete guard.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use polyfs_collections::SortedMap;

use crate::{
    Base, Side,
    base::Change,
    pending::{Pending, Reason},
    plan::{Action, Item},
};

/// Fewer deletions always pass.
const MIN_DELETES: usize = 20;
/// A continuous mirror sees one `rm -rf` as many rounds, so deletions add up over this time.
const WINDOW: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(crate) struct Guard {
    /// The number of files before recent passes, in descending order.
    sizes: VecDeque<(Instant, usize)>,
}

impl Guard {
    /// Moves mass deletions from the plan to `pending`. Returns the change, if any, that a restart needs to do the same.
    pub(crate) fn withhold(
        &mut self,
        pending: &mut Pending,
        base: &Base,
        items: &[Item],
        actions: &mut [Action],
        delay: Duration,
    ) -> Option<Change> {
        for item in items {
            if pending.is_held(&item.path) {
                pending.remove(&item.path);
            }
        }
        let now = Instant::now();
        self.sizes.retain(|&(_, files)| files > base.files());
        self.sizes.push_back((now, base.files()));
        let peak = self.sizes[0]
            .1
            .max(base.withheld_peak().unwrap_or(0) as usize);
        for side in Side::BOTH {
            let held = pending.count(|reason| reason == Reason::HeldFile(side));
            if !is_mass_delete(base, items, actions, side, held + peak - base.files(), peak) {
                continue;
            }
            for (item, action) in items
                .iter()
                .zip(&mut *actions)
                .filter(|(_, action)| **action == Action::Remove(side))
            {
                *action = Action::None;
                let reason = if item.is_dir(side) {
                    Reason::HeldDir
                } else {
                    Reason::HeldFile(side)
                };
                pending.add(item.path.clone(), reason, now, delay);
            }
        }
        let stored = u32::try_from(peak).ok();
        (peak > base.files() && pending.held_files() > 0 && stored != base.withheld_peak())
            .then_some(Change::WithheldPeak(stored))
    }

    /// Forgets old deletions, unless that would release withheld ones.
    pub(crate) fn start_round(&mut self, pending: &Pending) {
        if pending.held_files() == 0 {
            self.sizes.retain(|(time, _)| time.elapsed() < WINDOW);
        }
    }
}

/// Whether the plan, with the `earlier` deletions, removes more than half of `total` files from `side`.
/// Files that were only renamed do not count.
fn is_mass_delete(
    base: &Base,
    items: &[Item],
    actions: &[Action],
    side: Side,
    earlier: usize,
    total: usize,
) -> bool {
    let is_mass = |count: usize| count + earlier >= MIN_DELETES && count + earlier > total / 2;
    let planned = |wanted| {
        items
            .iter()
            .zip(actions)
            .filter(move |(_, action)| **action == wanted)
            .map(|(item, _)| item)
    };
    let doomed = planned(Action::Remove(side)).filter(|item| !item.is_dir(side));
    let doomed: SortedMap<_, _> = doomed
        .filter_map(|item| Some((&item.path, item.base()?.content)))
        .collect();
    if is_mass(0) {
        return true;
    }
    if !is_mass(doomed.len()) {
        return false;
    }
    // A renamed file is either about to be copied, and not hashed yet, or was copied by an earlier round.
    let new = planned(Action::Copy(side)).filter(|item| item.entries[side].is_none());
    let mut arriving = count(new.filter_map(|item| Some(item.entries[side.other()]?.size)));
    let staying = base
        .records()
        .filter(|(path, _)| !doomed.contains_key(path));
    let mut arrived = count(staying.map(|(path, record)| (path.name(), record.content.hash)));
    let lost = doomed.iter().filter(|&(&path, content)| {
        !take(&mut arriving, &content.size) && !take(&mut arrived, &(path.name(), content.hash))
    });
    is_mass(lost.count())
}

fn count<K: Ord>(keys: impl Iterator<Item = K>) -> SortedMap<K, usize> {
    let mut counts = SortedMap::new();
    keys.for_each(|key| *counts.entry(key).or_default() += 1);
    counts
}

fn take<K: Ord>(counts: &mut SortedMap<K, usize>, key: &K) -> bool {
    let Some(count @ 1..) = counts.get_mut(key) else {
        return false;
    };
    *count -= 1;
    true
}

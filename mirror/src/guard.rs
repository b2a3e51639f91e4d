//! The mass-delete guard.

use std::collections::BTreeMap;

use crate::{
    Base, Side,
    plan::{Action, Item},
    planted,
};

/// Fewer deletions always pass.
const MIN_DELETES: usize = 20;

/// Whether the plan, with the `held` deletions outside it, removes more than half of the files from `side`.
/// Files that were only renamed do not count.
pub(crate) fn is_mass_delete(
    base: &Base,
    items: &[Item],
    actions: &[Action],
    side: Side,
    held: usize,
) -> bool {
    let is_mass = |count: usize| count + held >= MIN_DELETES && count + held > base.files() / 2;
    let planned = |wanted| {
        items
            .iter()
            .zip(actions)
            .filter(move |(_, action)| **action == wanted)
            .map(|(item, _)| item)
    };
    let doomed = planned(Action::Remove(side)).filter(|item| !item.is_dir(side));
    let doomed: BTreeMap<_, _> = doomed
        .filter_map(|item| Some((&item.path, item.base?.content)))
        .collect();
    if is_mass(0) {
        return true;
    }
    if !is_mass(doomed.len()) || planted!("mirror_allows_mass_delete") {
        return false;
    }
    // A renamed file is either about to be copied, and not hashed yet, or was copied by an earlier round.
    let new = planned(Action::Copy(side)).filter(|item| item.entries[side].is_none());
    let mut arriving = count(new.filter_map(|item| Some(item.entries[side.other()]?.size)));
    let staying = base
        .records()
        .iter()
        .filter(|(path, _)| !doomed.contains_key(path));
    let mut arrived = count(staying.map(|(path, record)| (path.name(), record.content.hash)));
    let lost = doomed.iter().filter(|&(&path, content)| {
        !take(&mut arriving, &content.size) && !take(&mut arrived, &(path.name(), content.hash))
    });
    is_mass(lost.count())
}

fn count<K: Ord>(keys: impl Iterator<Item = K>) -> BTreeMap<K, usize> {
    let mut counts = BTreeMap::new();
    keys.for_each(|key| *counts.entry(key).or_default() += 1);
    counts
}

fn take<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) -> bool {
    let Some(count @ 1..) = counts.get_mut(key) else {
        return false;
    };
    *count -= 1;
    true
}

//! What may be found after a power cut.
//!
//! Owns the trees that are right at a moment: all that was promised is in them, and of the rest each change wholly, not at
//! all, or (of a file's content) as far as it lies within the file's size. What a tree shows is the reference's business.

use polyfs_collections::SortedSet;
use polyfs_model::history::{Event, Kind};
use polyfs_model::reference::Tree;

use super::lives::{Change, Found, changed_content};
use super::operation::MOUNT;
use crate::verdict;

/// Judges what was found after a power cut at a moment.
pub(super) fn judge(
    start: &Tree,
    changes: &[Change],
    moment: usize,
    found: &Found,
) -> Result<(), String> {
    if !found.findings.is_empty() {
        return Err(format!("the audit found {:#?}", found.findings));
    }
    let trees = possible(start, changes, moment);
    if trees.iter().any(|tree| verdict::fits(tree, &found.history)) {
        return Ok(());
    }
    let wrong = trees
        .iter()
        .map(|tree| verdict::judge_from(tree, &found.history));
    let wrong: Vec<String> = wrong.filter_map(Result::err).collect();
    Err(format!(
        "it is none of {} trees that may be there:\n{}",
        trees.len(),
        wrong.join("\n")
    ))
}

fn possible(start: &Tree, changes: &[Change], moment: usize) -> SortedSet<Tree> {
    let mut trees = SortedSet::from([start.clone()]);
    for change in changes.iter().filter(|change| change.begun <= moment) {
        let is_promised = change.durable.is_some_and(|since| since <= moment);
        let mut after = SortedSet::new();
        for tree in trees {
            after.extend(whole(&tree, change));
            if !is_promised {
                after.extend(part(&tree, change));
                after.insert(tree);
            }
        }
        trees = after;
    }
    trees
}

fn whole(tree: &Tree, change: &Change) -> Option<Tree> {
    // What the mount was answered about content may tell of earlier changes that are lost here.
    let is_of_names = changed_content(&change.call).is_none();
    let outcome = is_of_names.then_some(&change.outcome);
    tree.step(MOUNT, &change.call, outcome)
}

fn part(tree: &Tree, change: &Change) -> Option<Tree> {
    tree.after(&Event {
        kind: Kind::WithinSize,
        client: MOUNT,
        call: change.call.clone(),
        invoked: 0,
        ended: None,
    })
}

//! The verdict over a run: what of its history no local filesystem would have shown.
//!
//! Owns the choice of checkers; the order of calls is the model's to judge, as in simulation. One file per further rule.

pub(crate) mod alarms;
mod clamped;
pub(crate) mod counter;
mod excerpt;
mod excuses;
pub(crate) mod gaps;
pub(crate) mod listing;
mod nested;
mod overtaken;

use std::collections::BTreeMap;
use std::sync::mpsc;
use std::time::Duration;

use polyfs_model::deferred;
use polyfs_model::history::{Event, History, Kind};
use polyfs_model::linearize::{self, Verdict, smallest};
use polyfs_model::reference::Tree;
use polyfs_schema::place::Ino;

use crate::files;
use crate::workloads::Order;

/// Calls that no order explains.
pub(crate) struct Anomaly {
    /// In one line.
    pub(crate) title: String,
    /// The fewest events that show it.
    pub(crate) events: Vec<Event>,
    /// What was expected of those that fit nowhere, by their number.
    pub(crate) stuck: BTreeMap<usize, String>,
}

/// Characters shown of an event: data is long.
const SHOWN: usize = 300;
const SHRINK_LIMIT: Duration = Duration::from_secs(30);

/// Looks for an order of all calls that began with an empty volume.
pub(crate) fn order(history: &History, root: Ino, order: Order) -> Vec<Anomaly> {
    let judged = excuses::left_to_judge(history, root, order);
    let judged = judged.with_parts_of_unknown_ends();
    let start = Tree::new(root, 0o755, 0, 0);
    // Workloads that are checked by file change no names after their preparation.
    let judged = match history.tail_losses() {
        losses @ [_, ..] if order != Order::ByFile => {
            deferred::check(&start, &judged.with_tail_losses(losses.to_vec())).history
        }
        _ => judged,
    };
    let parts = (order == Order::ByFile).then(|| judged.by_file());
    let parts = parts
        .filter(|parts| !parts.is_empty())
        .unwrap_or_else(|| vec![judged]);
    parts
        .iter()
        .filter_map(|part| judge(&start, part))
        .collect()
}

/// The fewest calls that show what is wrong, if they are found in time: with fewer reads a search can be far longer.
fn shrunk(start: &Tree, wrong: &History) -> Option<History> {
    let (start, wrong, (done, small)) = (start.clone(), wrong.clone(), mpsc::channel());
    std::thread::spawn(move || {
        done.send(excerpt::of(&start, &smallest::of(&start, &wrong)))
            .is_ok()
    });
    small.recv_timeout(SHRINK_LIMIT).ok()
}

fn judge(start: &Tree, part: &History) -> Option<Anomaly> {
    let (title, stuck, small) = match linearize::check(start, part) {
        Verdict::Linearizable => return None,
        // It may be wrong or merely long.
        Verdict::TooHard { longest, stuck } => (
            format!("the search for an order gave up after {longest} events"),
            stuck,
            None,
        ),
        Verdict::Violated { longest, stuck } => (
            format!("no order of the calls goes beyond {longest} events"),
            stuck,
            shrunk(start, part),
        ),
    };
    let Some(small) = small else {
        // What was open there is all that can be told.
        let all = part.in_order();
        return Some(Anomaly {
            title,
            events: stuck
                .iter()
                .map(|(at, _)| all.events()[*at].clone())
                .collect(),
            stuck: stuck
                .iter()
                .map(|(_, why)| short(why))
                .enumerate()
                .collect(),
        });
    };
    let stuck = match linearize::check(start, &small) {
        Verdict::Violated { stuck, .. } => stuck
            .into_iter()
            .map(|(at, expected)| (at, short(&expected)))
            .collect(),
        _ => BTreeMap::new(),
    };
    let events = small.in_order().events().to_vec();
    Some(Anomaly {
        title,
        events,
        stuck,
    })
}

/// An event as people read it.
pub(crate) fn line(event: &Event) -> String {
    let (from, mount) = (event.invoked, event.client.0);
    let (to, outcome) = match &event.ended {
        Some((to, Ok(_))) => (to.to_string(), String::new()),
        Some((to, Err(error))) => (to.to_string(), format!(": {error}")),
        // Shrinking also takes ends away that the history has.
        None => ("?".into(), ": however it ended".into()),
    };
    let (what, _, value) = files::told(event);
    let part = match event.kind {
        Kind::Call | Kind::Named => "",
        Kind::WithinSize => "a part of ",
        Kind::Lost => "changes lost: ",
        Kind::Cut => "the truncation of ",
    };
    short(&format!(
        "{from}..{to} mount {mount}: {part}{what} {value}{outcome}"
    ))
}

fn short(text: &str) -> String {
    text.chars().take(SHOWN).collect()
}

#[cfg(test)]
mod tests {
    use polyfs_model::history::ClientId;
    use polyfs_schema::error::FsError;
    use polyfs_schema::vfs::Call;

    use super::*;

    #[test]
    fn where_nothing_is_removed_nothing_is_stale() {
        let (mut history, ino) = (History::default(), Ino(1));
        let asked = history.invoke(ClientId(1), Call::GetAttr { ino });
        history.end(asked, Err(FsError::Stale));
        assert_eq!(order(&history, ino, Order::ByFile).len(), 1);
    }
}

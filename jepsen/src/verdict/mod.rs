//! The verdict over a run: what of its history no local filesystem would have shown.
//!
//! Owns the choice of checkers; the order of calls is the model's to judge, as in simulation. One file per further rule.

pub(crate) mod alarms;
pub(crate) mod counter;
mod excerpt;
pub(crate) mod gaps;
pub(crate) mod listing;

use std::collections::BTreeMap;

use polyfs_core::error::FsError;
use polyfs_core::place::Ino;
use polyfs_core::vfs::Call;
use polyfs_model::history::{Event, History, Kind};
use polyfs_model::linearize::{self, Verdict, smallest};
use polyfs_model::reference::Tree;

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

/// Looks for an order of all calls that began with an empty volume.
pub(crate) fn order(history: &History, root: Ino, order: Order) -> Vec<Anomaly> {
    // A listing is no single moment; its own rule judges it. Where another machine moves or removes a directory, a call in it
    // may say ESTALE instead of what a local disk says (docs/semantics.md).
    // Of a rename that fails the kernel may have seen both names at different times: which error it chose says nothing.
    let judged = history.only(|event| {
        let is_stale = matches!(event.ended, Some((_, Err(FsError::Stale))));
        let failed = matches!(event.ended, Some((_, Err(_))));
        match event.call {
            Call::ReadDir { .. } => false,
            Call::Rename { .. } => !failed,
            _ => !is_stale,
        }
    });
    let judged = judged.with_parts_of_unknown_ends();
    let parts = match order {
        Order::Whole => vec![judged],
        Order::ByFile => judged.by_file(),
    };
    let start = Tree::new(root, 0o755, 0, 0);
    parts
        .iter()
        .filter_map(|part| judge(&start, part))
        .collect()
}

fn judge(start: &Tree, part: &History) -> Option<Anomaly> {
    let title = match linearize::check(start, part) {
        Verdict::Linearizable => return None,
        Verdict::TooHard { longest, stuck } => {
            let events = part.in_order();
            let title = format!(
                "the search for an order gave up after {longest} of {} events",
                events.events().len()
            );
            // It may be wrong or merely long: what was open there is all that can be told.
            let open = stuck
                .iter()
                .map(|(at, _)| events.events()[*at].clone())
                .collect();
            let expected = stuck
                .iter()
                .enumerate()
                .map(|(number, (_, expected))| (number, short(expected)));
            return Some(Anomaly {
                title,
                events: open,
                stuck: expected.collect(),
            });
        }
        Verdict::Violated { longest, .. } => {
            format!("no order of the calls goes beyond {longest} events")
        }
    };
    let small = excerpt::of(start, &smallest::of(start, part));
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
        None => ("?".into(), ": nobody knows".into()),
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

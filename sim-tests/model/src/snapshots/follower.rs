//! Checks a change feed as a mirror uses it: each reported path is copied from the next snapshot.

use polyfs_change_feed::{Event, EventKind};

use super::image::{self, Tree};

/// The history of one watched volume.
pub(super) struct Follower {
    copy: Tree,
    rounds: Vec<Round>,
}

/// The events that arrived before a snapshot began. Its tree is known once the operator has read it.
struct Round {
    events: Vec<Event>,
    snapshot: String,
    tree: Option<Tree>,
}

impl Follower {
    pub(super) fn new(copy: Tree) -> Self {
        Self {
            copy,
            rounds: Vec::new(),
        }
    }

    pub(super) fn before_snapshot(&mut self, snapshot: &str, events: Vec<Event>) {
        self.rounds.push(Round {
            events,
            snapshot: snapshot.into(),
            tree: None,
        });
    }

    pub(super) fn after_read(&mut self, snapshot: &str, tree: &Tree) {
        for round in self.rounds.iter_mut().filter(|it| it.snapshot == snapshot) {
            round.tree = Some(tree.clone());
        }
    }

    /// Applies all rounds, then `events` from the volume's final tree. Returns how the copy differs from that tree.
    pub(super) fn catch_up(&mut self, events: &[Event], last: &Tree) -> Option<String> {
        for round in std::mem::take(&mut self.rounds) {
            self.update(&round.events, &round.tree.expect("every snapshot is read"));
        }
        self.update(events, last);
        image::difference(last, &self.copy)
    }

    fn update(&mut self, events: &[Event], source: &Tree) {
        for event in events {
            let named = format!("/{}", event.path.escape_ascii());
            let named = named.trim_end_matches('/');
            let is_named = |path: &str| match event.kind {
                EventKind::Created | EventKind::Removed => image::is_within(path, named),
                EventKind::Modified | EventKind::Attributes => path == named,
            };
            self.copy.retain(|path, _| !is_named(path));
            for (path, node) in source.iter().filter(|(path, _)| is_named(path)) {
                self.copy.insert(path.clone(), node.clone());
            }
        }
    }
}

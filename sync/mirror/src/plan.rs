//! The planner: a pure function from the base and both sides to actions.

use polyfs_collections::SortedSet;

use crate::{
    Entry, Hash, Side, Stability, TreePath,
    base::{Content, Digests, Intent, Observed, Record},
    history::History,
    planted,
};

/// One path in the base and on both sides.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub path: TreePath,
    /// Boxed, because a first copy holds an item without a record for every file.
    pub base: Option<Box<Record>>,
    pub entries: [Option<Entry>; 2],
    /// The path could not be examined or cannot be carried, so it is left alone.
    pub blocked: bool,
    /// The side that lacks the name, but ignores case and has another spelling of it.
    pub collides: Option<Side>,
}

/// What to do with an item. A side is the one that changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    None,
    /// Both sides have the same content, or none: reconcile attributes and update the base.
    Agree,
    Copy(Side),
    CreateDir(Side),
    Remove(Side),
    /// Rename the file to a conflict copy. The next pass copies both versions.
    Conflict(Side),
    /// One-way: the target's own entry, which stays.
    Foreign,
    /// One-way: a directory with the target's own entries is in the way of a file.
    Obstructed,
}

impl Item {
    pub(crate) fn base(&self) -> Option<Record> {
        self.base.as_deref().copied()
    }

    pub(crate) fn is_dir(&self, side: Side) -> bool {
        self.entries[side].is_some_and(|entry| entry.is_dir())
    }

    pub(crate) fn content(&self, side: Side) -> Option<Content> {
        self.entries[side].as_ref().and_then(Content::of)
    }

    pub(crate) fn is_unchanged(&self, side: Side) -> bool {
        self.base()
            .is_some_and(|base| Some(base.content) == self.content(side))
    }

    /// Whether a decision depends on this side's hash. Different sizes settle most comparisons.
    pub(crate) fn needs_hash(&self, side: Side, intent: Option<Intent>) -> bool {
        let Some(entry) = self.entries[side].filter(|e| !e.is_dir() && e.hash.is_none()) else {
            return false;
        };
        let sizes = [
            self.base().map(|base| base.content.size),
            intent
                .and_then(|intent| intent.content)
                .map(|content| content.size),
            self.entries[side.other()].map(|other| other.size),
        ];
        sizes.contains(&Some(entry.size))
    }

    /// Corrects the base for a change whose outcome was never recorded.
    pub(crate) fn resolve(&mut self, intent: Intent, two_way: bool) {
        let Some(entry) = self.entries[intent.side] else {
            self.base = None;
            return;
        };
        let mut sides = self.base().map(|base| base.sides).unwrap_or_default();
        sides[intent.side] = Observed {
            version: None,
            attributes: entry.attributes,
            ..Observed::default()
        };
        sides[intent.side.other()].version = None;
        if let Some(source) = self.entries[Side::Right].filter(|_| intent.side == Side::Left) {
            // The left has kept its own metadata, so the right's must not look new. Only lost rights still travel.
            let known = &mut sides[Side::Right].attributes;
            let mode = known.mode.or(entry.attributes.mode).unwrap_or(0);
            known.mode = source.attributes.mode.map(|now| now | mode);
            known.owner = source.attributes.owner;
        }
        for side in Side::BOTH {
            sides[side].history = intent.content.and_then(|content| {
                History::after(self.base(), side, content, &self.entries[side]?)
            });
        }
        let base = match intent.content {
            Some(content) if Some(content) == Content::of(&entry) => {
                Some(Record { content, sides })
            }
            _ if self.is_unchanged(intent.side) => self.base(),
            // The common ancestor is unknown, so both sides count as changed.
            _ if two_way => None,
            Some(Content::UNKNOWN) => Some(Record {
                content: Content::UNKNOWN,
                sides,
            }),
            _ => self.base(),
        };
        self.base = base.map(Box::new);
    }
}

/// The record for two entries that both hold `content`.
pub(crate) fn record(
    content: Content,
    entries: [Entry; 2],
    xattrs: [Option<Digests>; 2],
    old: Option<Record>,
    two_way: bool,
) -> Record {
    let sides = Side::BOTH.map(|side| {
        let entry = &entries[side];
        let trusted = match entry.stability {
            Stability::Settled => true,
            Stability::Volatile => false,
            // Reading a one-way target back would double the traffic, to detect a writer that should not exist.
            Stability::Recent => {
                (!two_way && side == Side::Right)
                    || old.is_some_and(|old| old.content == content && old.matches(side, entry))
                    || planted!("mirror_trusts_recent_version")
            }
        };
        Observed {
            version: (trusted && !entry.is_dir()).then_some(entry.version),
            attributes: entry.attributes,
            xattrs: xattrs[side],
            was_covered: false,
            history: History::after(old, side, content, entry),
        }
    });
    Record { content, sides }
}

/// Decides an action for each item. `items` is sorted, and has all descendants of a directory that only one side has.
pub(crate) fn plan(items: &[Item], two_way: bool) -> Vec<Action> {
    let mut occupied = SortedSet::new();
    let mut actions = Vec::with_capacity(items.len());
    for item in items.iter().rev() {
        let action = decide(item, occupied.remove(&item.path), two_way);
        if item.blocked || (item.entries != [None, None] && !matches!(action, Action::Remove(_))) {
            occupied.extend(item.path.parent());
        }
        actions.push(action);
    }
    actions.reverse();
    // A file or link must be gone before anything is created below its name.
    let mut postponed: Option<&TreePath> = None;
    for (item, action) in items.iter().zip(&mut actions) {
        if postponed.is_some_and(|dir| item.path.starts_with(dir)) {
            *action = Action::None;
        } else if let Action::Remove(side) | Action::Conflict(side) = *action
            && item.is_dir(side.other())
            && !planted!("mirror_writes_through_link")
        {
            postponed = Some(&item.path);
        }
    }
    actions
}

/// `occupied` says that the item is a directory with a child that stays.
fn decide(item: &Item, occupied: bool, two_way: bool) -> Action {
    use Side::{Left, Right};
    let create = |to: Side| {
        if item.is_dir(to.other()) {
            Action::CreateDir(to)
        } else {
            Action::Copy(to)
        }
    };
    let dispensable = |side| item.is_unchanged(side) && !(occupied && item.is_dir(side));
    let same_type = item.is_dir(Left) == item.is_dir(Right);
    let replace = |side| {
        if same_type {
            Action::Copy(side)
        } else {
            Action::Remove(side)
        }
    };
    match (item.entries.map(|entry| entry.is_some()), two_way) {
        _ if item.blocked => Action::None,
        ([false, false], _) => Action::Agree,
        _ if item.content(Left).is_some() && item.content(Left) == item.content(Right) => {
            Action::Agree
        }
        ([true, false], false) => create(Right),
        ([false, true], false) if item.base.is_none() || occupied => Action::Foreign,
        ([false, true], false) => Action::Remove(Right),
        ([true, true], false) if occupied && item.is_dir(Right) => Action::Obstructed,
        ([true, true], false) => replace(Right),
        ([true, true], true) => match Side::BOTH.into_iter().find(|&side| dispensable(side)) {
            Some(side) => replace(side),
            None if planted!("mirror_overwrites_conflict") => replace(Right),
            None => Action::Conflict(if item.is_dir(Right) { Left } else { Right }),
        },
        ([on_left, _], true) => {
            let side = if on_left { Left } else { Right };
            if dispensable(side) || (planted!("mirror_delete_beats_edit") && item.base.is_some()) {
                Action::Remove(side)
            } else {
                create(side.other())
            }
        }
    }
}

/// `name.conflict-<mirror>-<hash>.ext`, shortened to 255 bytes. Later attempts get a number.
pub(crate) fn conflict_name(name: &[u8], mirror: &str, hash: &Hash, attempt: u32) -> Vec<u8> {
    let dot = name
        .iter()
        .rposition(|&b| b == b'.')
        .filter(|&at| at > 0 && name.len() - at <= 16);
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let number = if attempt == 0 {
        String::new()
    } else {
        format!("-{attempt}")
    };
    let mark = format!(
        ".conflict-{mirror}-{}{number}",
        &blake3::Hash::from(*hash).to_hex()[..8]
    );
    let limit = stem.len().min(255 - mark.len() - extension.len());
    let end = str::from_utf8(stem).map_or(limit, |stem| stem.floor_char_boundary(limit));
    [&stem[..end], mark.as_bytes(), extension].concat()
}

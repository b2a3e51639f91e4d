//! Records every state of a volume's top-level directories, and checks that an image shows them all at one instant.

use std::collections::BTreeMap;
use std::ops::Range;

use super::change::Change;
use super::image::{Tree, difference, differing};

/// A logical time, which orders the events of all machines.
pub(super) type Time = u64;

/// A directory after a change.
struct Version {
    tree: Tree,
    change: String,
    invoked: Time,
    returned: Time,
    /// When an fsync confirmed it.
    durable: Option<Time>,
}

/// The states of a directory that one writer at a time changes.
pub(super) struct Chain {
    versions: Vec<Version>,
    /// It stays taken after a failure, because its state is then unknown.
    pub(super) is_taken: bool,
}

impl Chain {
    pub(super) fn new(tree: Tree) -> Self {
        let first = Version {
            tree,
            change: String::new(),
            invoked: 0,
            returned: 0,
            durable: Some(0),
        };
        Self {
            versions: vec![first],
            is_taken: false,
        }
    }

    pub(super) fn tree(&self) -> &Tree {
        &self.versions.last().expect("there is a first version").tree
    }

    pub(super) fn invoke(&mut self, path: &str, change: &Change, now: Time) {
        let mut tree = self.tree().clone();
        change.apply(path, &mut tree);
        self.versions.push(Version {
            tree,
            change: format!("{path} {change:?}"),
            invoked: now,
            returned: Time::MAX,
            durable: None,
        });
    }

    pub(super) fn returned(&mut self, now: Time) {
        self.versions
            .last_mut()
            .expect("there is a first version")
            .returned = now;
    }

    pub(super) fn synced(&mut self, now: Time) {
        for version in self
            .versions
            .iter_mut()
            .rev()
            .take_while(|it| it.durable.is_none())
        {
            version.durable = Some(now);
        }
    }

    /// The last change that `tree` must contain, and the first durable one that it must lack.
    fn locate(
        &self,
        tree: &Tree,
        during: &Range<Time>,
    ) -> Result<(&Version, Option<&Version>), String> {
        let Some(first) = self.versions.iter().find(|it| it.tree == *tree) else {
            let earlier = self
                .versions
                .iter()
                .rev()
                .filter(|it| it.invoked < during.end);
            let nearest = earlier.min_by_key(|it| differing(&it.tree, tree).count());
            let nearest = nearest.expect("there is a first version");
            return Err(format!(
                "shows a state that never existed: after {}, {}",
                nearest.change,
                difference(&nearest.tree, tree).unwrap_or_default()
            ));
        };
        let last = self
            .versions
            .iter()
            .rposition(|it| it.tree == *tree && it.invoked < during.end);
        let last = last.ok_or_else(|| format!("contains a later change: {}", first.change))?;
        match self
            .versions
            .get(last + 1)
            .filter(|it| it.durable.is_some())
        {
            Some(next) if next.returned < during.start => {
                Err(format!("lacks an earlier change: {}", next.change))
            }
            next => Ok((first, next)),
        }
    }
}

/// The chains of a volume, by the paths of their directories.
#[derive(Default)]
pub(super) struct Ledger {
    pub(super) chains: BTreeMap<String, Chain>,
    pub(super) is_clone: bool,
}

fn top_level(tree: &Tree) -> BTreeMap<String, Tree> {
    let mut parts = BTreeMap::<_, Tree>::new();
    for (path, node) in tree {
        if let Some(top) = path.split('/').nth(1) {
            parts
                .entry(format!("/{top}"))
                .or_default()
                .insert(path.clone(), node.clone());
        }
    }
    parts
}

impl Ledger {
    pub(super) fn of_clone(tree: &Tree) -> Self {
        let chains = top_level(tree)
            .into_iter()
            .map(|(top, tree)| (top, Chain::new(tree)));
        Self {
            chains: chains.collect(),
            is_clone: true,
        }
    }

    /// Checks that a crash of all mounts at an instant in `during` could have left `tree`, after a flush at its start.
    pub(super) fn check(&self, tree: &Tree, during: &Range<Time>) -> Result<(), String> {
        let (mut parts, mut contained, mut lacking) = (top_level(tree), Vec::new(), Vec::new());
        for (top, chain) in &self.chains {
            let (last, next) = chain.locate(&parts.remove(top).unwrap_or_default(), during)?;
            contained.push(last);
            lacking.extend(next);
        }
        if let Some(top) = parts.keys().next() {
            return Err(format!(
                "shows a state that never existed: no writer made {top}"
            ));
        }
        match (
            contained.iter().max_by_key(|it| it.invoked),
            lacking.iter().min_by_key(|it| it.durable),
        ) {
            (Some(late), Some(early)) if early.durable < Some(late.invoked) => Err(format!(
                "is not a consistent cut: it contains {} but lacks {}, which was durable before",
                late.change, early.change
            )),
            _ => Ok(()),
        }
    }

    /// The coverage marks of a snapshot taken in `during`.
    pub(super) fn marks(&self, during: &Range<Time>) -> impl Iterator<Item = &'static str> {
        let versions = || self.chains.values().flat_map(|it| &it.versions);
        let is_unsynced =
            |it: &Version| it.returned < during.start && it.durable > Some(during.end);
        [
            versions()
                .any(|it| during.contains(&it.invoked))
                .then_some("snapshot amid changes"),
            versions()
                .any(is_unsynced)
                .then_some("snapshot of unsynced changes"),
            self.is_clone.then_some("snapshot of a clone"),
        ]
        .into_iter()
        .flatten()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn only_the_states_of_an_instant_pass() {
        let mut ledger = Ledger::default();
        for (top, at) in [("/a", 10), ("/b", 20)] {
            let mut chain = Chain::new(Tree::new());
            let (path, mkdir) =
                Change::draw(&mut ChaCha8Rng::seed_from_u64(1), top, chain.tree(), false);
            chain.invoke(&path, &mkdir, at);
            chain.returned(at + 1);
            chain.synced(at + 5);
            ledger.chains.insert(top.into(), chain);
        }
        for (paths, during, expected) in [
            ("", 1..30, "passes"),
            ("/a", 1..30, "passes"),
            ("/a /b", 1..30, "passes"),
            ("/b", 1..30, "is not a consistent cut"),
            ("/a", 1..9, "contains a later change"),
            ("", 12..14, "lacks an earlier change"),
            ("/a /a/x", 1..30, "shows a state that never existed"),
            ("/c", 1..30, "shows a state that never existed"),
        ] {
            let node = &ledger.chains["/a"].tree()["/a"];
            let tree = paths
                .split(' ')
                .map(|it| (it.into(), node.clone()))
                .collect();
            let verdict = ledger
                .check(&tree, &during)
                .err()
                .unwrap_or("passes".into());
            assert!(verdict.starts_with(expected), "{paths}: {verdict}");
        }
    }
}

//! Decides which type or trait of the new API each one of the old API has become.
//!
//! Two items are the same if a public path leads to both, so moves and renames behind a re-export make no difference.
//! An item without a public path is paired with the item that takes its place in a signature. Rustdoc omits the
//! `impl` blocks of such an item, so only its definition is compared.

use std::collections::BTreeMap;

use super::index::{Api, ItemId, Target};
use super::scope::instantiate;
use super::term::{Head, Term};

pub(super) struct Pairing<'a> {
    new: &'a Api,
    /// For each old item with a public path: one such path, and its target in the new API.
    counterparts: BTreeMap<ItemId, (String, Option<Target>)>,
    /// Pairs of items without a public path, which have not been compared yet.
    discovered: Vec<(String, ItemId, Target)>,
}

impl<'a> Pairing<'a> {
    pub(super) fn new(old: &Api, new: &'a Api) -> Self {
        let mut paths: Vec<_> = old.paths.iter().collect();
        // Prefer a path that still exists, and then the one at which the item is defined.
        paths.sort_by_cached_key(|(name, target)| {
            let is_definition =
                matches!(target, Target::Item(id) if old.defined_path(*id) == name.0);
            (!new.paths.contains_key(name), !is_definition)
        });
        let mut counterparts = BTreeMap::new();
        for (name, target) in paths {
            if let Target::Item(id) = target {
                let counterpart = (name.0.clone(), new.paths.get(name).cloned());
                counterparts.entry(*id).or_insert(counterpart);
            }
        }
        Self {
            new,
            counterparts,
            discovered: Vec::new(),
        }
    }

    /// The one path under which an old item's members are reported.
    pub(super) fn path(&self, id: ItemId) -> Option<&str> {
        self.counterparts.get(&id).map(|it| it.0.as_str())
    }

    /// The next pair that [`Self::same`] has found: the old item's path, the old item and the new one.
    pub(super) fn take_discovered(&mut self) -> Option<(String, ItemId, Target)> {
        self.discovered.pop()
    }

    /// A term of the old API, as the new API would have it.
    pub(super) fn translate(&self, term: &Term) -> Term {
        let arguments = term.arguments.iter().map(|it| self.translate(it)).collect();
        let Head::Item(id, path) = &term.head else {
            return Term::new(term.head.clone(), arguments);
        };
        match self.counterparts.get(id) {
            Some((_, Some(target))) => instantiate(self.new, target, arguments),
            _ => Term::new(Head::Unpaired(*id, path.clone()), arguments),
        }
    }

    /// Whether a term of the old API and one of the new API mean the same.
    pub(super) fn same(&mut self, old: &Term, new: &Term) -> bool {
        self.discover(&self.translate(old), new);
        self.translate(old) == *new
    }

    fn discover(&mut self, translated: &Term, new: &Term) {
        if let (Head::Unpaired(old, path), Head::Item(new, _)) = (&translated.head, &new.head)
            && !self.counterparts.contains_key(old)
        {
            let target = Target::Item(*new);
            self.discovered.push((path.clone(), *old, target.clone()));
            self.counterparts.insert(*old, (path.clone(), Some(target)));
        } else if translated.head != new.head {
            return;
        }
        for (old, new) in translated.arguments.iter().zip(&new.arguments) {
            self.discover(old, new);
        }
    }
}

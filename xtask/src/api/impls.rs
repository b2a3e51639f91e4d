//! Finds the `impl` blocks of an API that apply to a type.

use std::collections::BTreeMap;

use super::index::{Api, ItemId};
use super::scope::Scope;
use super::term::{Bindings, Head, Term};

/// The heads of a header's trait and type. A blanket `impl` has only the first.
type Key = Vec<Head>;

pub(super) struct Impls<'a> {
    api: &'a Api,
    patterns: BTreeMap<Key, Vec<(ItemId, Term)>>,
}

fn key(header: &Term) -> Key {
    let heads = header.arguments.iter().map(|term| term.head.clone());
    heads
        .filter(|it| !matches!(it, Head::Variable(_)))
        .collect()
}

impl<'a> Impls<'a> {
    pub(super) fn new(api: &'a Api) -> Self {
        let mut patterns: BTreeMap<Key, Vec<_>> = BTreeMap::new();
        for &id in api.impls.values().flatten() {
            if let Some(block) = api.impl_block(id) {
                let header = Scope::pattern(api, id).impl_header(block);
                patterns.entry(key(&header)).or_default().push((id, header));
            }
        }
        Self { api, patterns }
    }

    /// The blocks that cover a [`Scope::impl_header`], each with its parameters bound. Ignores their bounds.
    pub(super) fn covering(&self, header: &Term) -> Vec<(ItemId, Scope<'a>)> {
        let key = key(header);
        let prefixes = (1..=key.len()).rev().map(|length| &key[..length]);
        let candidates = prefixes.filter_map(|key| self.patterns.get(key)).flatten();
        let covering = candidates.filter_map(|(id, pattern)| {
            let mut bindings = Bindings::new();
            let owner = header.arguments.last()?;
            pattern.matches(header, &mut bindings).then(|| {
                let scope = Scope::with(self.api, *id, bindings);
                (*id, scope.with_self(owner.clone()))
            })
        });
        covering.collect()
    }
}

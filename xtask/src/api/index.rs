//! The items of a workspace's libraries, and the public paths that lead to them.
//!
//! Rustdoc describes each crate alone. This module joins the descriptions, so that a re-export from another crate of
//! the workspace resolves to the item itself.

use std::collections::{BTreeMap, BTreeSet};

use rustdoc_types::{Attribute, Crate, Id, Impl, Item, ItemEnum, ItemKind};

/// The names of each package's Cargo features.
pub(super) type Features = BTreeMap<String, BTreeSet<String>>;

/// An item in the description of the crate that defines it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ItemId {
    pub(super) krate: usize,
    id: Id,
}

impl ItemId {
    /// An item that this one lists, such as a field or a method.
    pub(super) fn child(self, id: Id) -> Self {
        Self { id, ..self }
    }
}

/// One name can mean a different item in each namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Namespace {
    Type,
    Value,
    Macro,
}

impl Namespace {
    fn of(kind: ItemKind) -> Self {
        match kind {
            ItemKind::Function | ItemKind::Constant | ItemKind::Static | ItemKind::Variant => {
                Self::Value
            }
            ItemKind::Macro | ItemKind::ProcAttribute | ItemKind::ProcDerive => Self::Macro,
            _ => Self::Type,
        }
    }
}

/// A name or path in its namespace.
pub(super) type Name = (String, Namespace);

/// The item that a path refers to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Item(ItemId),
    /// An item outside the workspace, by the path of its definition.
    Foreign(Name),
}

/// A name that a module exports.
#[derive(Clone)]
struct Export {
    target: Target,
    needs_feature: bool,
}

/// Whether an item has a `cfg` attribute that names a Cargo feature.
pub(super) fn needs_feature(item: &Item) -> bool {
    item.attrs.iter().any(|attribute| {
        matches!(attribute, Attribute::Other(it) if it.contains("CfgTrace") && it.contains("\"feature\""))
    })
}

/// The libraries of one commit.
pub(super) struct Api {
    crates: Vec<Crate>,
    definitions: BTreeMap<Name, ItemId>,
    /// Every public path.
    pub(super) paths: BTreeMap<Name, Target>,
    /// The public paths that exist only with a Cargo feature.
    pub(super) optional: BTreeSet<Name>,
    /// The `impl` blocks of each trait, and under `None` the inherent ones.
    pub(super) impls: BTreeMap<Option<Target>, Vec<ItemId>>,
    pub(super) features: Features,
}

impl Api {
    #[expect(
        clippy::iter_over_hash_type,
        reason = "the items are collected in sorted containers"
    )]
    pub(super) fn new(crates: Vec<Crate>, features: Features) -> Self {
        let mut items = BTreeSet::new();
        let mut definitions = BTreeMap::new();
        for (krate, description) in crates.iter().enumerate() {
            for (&id, item) in &description.index {
                if item.crate_id == 0 {
                    items.insert(ItemId { krate, id });
                    let name = defined_name(description, id);
                    definitions.extend(name.map(|name| (name, ItemId { krate, id })));
                }
            }
        }
        let mut api = Self {
            crates,
            definitions,
            paths: BTreeMap::new(),
            optional: BTreeSet::new(),
            impls: BTreeMap::new(),
            features,
        };
        for id in items {
            // Rustdoc repeats a blanket impl for every type that it covers.
            if let Some(block) = api.impl_block(id)
                && block.blanket_impl.is_none()
                && !block.is_negative
            {
                let target = block.trait_.as_ref().map(|it| api.resolve(id.krate, it.id));
                api.impls.entry(target).or_default().push(id);
            }
        }
        for krate in 0..api.crates.len() {
            let id = api.crates[krate].root;
            let root = ItemId { krate, id };
            let name = (api.name(root).to_owned(), Namespace::Type);
            let export = Export {
                target: Target::Item(root),
                needs_feature: false,
            };
            api.add_paths(name, export, &mut Vec::new());
        }
        api
    }

    /// Removes the paths and features of an internal package. The items that other crates re-export keep those paths.
    pub(super) fn exclude(&mut self, package: &str) {
        let library = package.replace('-', "_");
        self.paths
            .retain(|(path, _), _| path.split("::").next() != Some(library.as_str()));
        self.features.remove(package);
    }

    pub(super) fn item(&self, id: ItemId) -> &Item {
        &self.crates[id.krate].index[&id.id]
    }

    pub(super) fn name(&self, id: ItemId) -> &str {
        self.item(id).name.as_deref().unwrap_or_default()
    }

    pub(super) fn impl_block(&self, id: ItemId) -> Option<&Impl> {
        match &self.item(id).inner {
            ItemEnum::Impl(block) => Some(block),
            _ => None,
        }
    }

    /// The items that `parent` lists as `ids`, with their names.
    pub(super) fn members(&self, parent: ItemId, ids: &[Id]) -> Vec<(&str, ItemId)> {
        let members = ids.iter().map(|&id| parent.child(id));
        members.map(|id| (self.name(id), id)).collect()
    }

    /// The path at which an item is defined, which need not be public.
    pub(super) fn defined_path(&self, id: ItemId) -> String {
        defined_name(&self.crates[id.krate], id.id)
            .map_or_else(|| self.name(id).to_owned(), |name| name.0)
    }

    /// The item that `id` means in the description of one crate.
    pub(super) fn resolve(&self, krate: usize, id: Id) -> Target {
        let description = &self.crates[krate];
        if description
            .index
            .get(&id)
            .is_some_and(|it| it.crate_id == 0)
        {
            return Target::Item(ItemId { krate, id });
        }
        let name = defined_name(description, id);
        let name = name.unwrap_or_else(|| ("(private)".to_owned(), Namespace::Type));
        match self.definitions.get(&name) {
            Some(&id) => Target::Item(id),
            None => Target::Foreign(name),
        }
    }

    /// Records a path and all paths below it. `parents` ends cycles of re-exported modules.
    fn add_paths(&mut self, path: Name, export: Export, parents: &mut Vec<ItemId>) {
        if let Target::Item(id) = export.target
            && matches!(self.item(id).inner, ItemEnum::Module(_))
            && !parents.contains(&id)
        {
            parents.push(id);
            for ((name, namespace), mut child) in self.exports(id, &mut Vec::new()) {
                child.needs_feature |= export.needs_feature;
                self.add_paths((format!("{}::{name}", path.0), namespace), child, parents);
            }
            parents.pop();
        }
        if export.needs_feature {
            self.optional.insert(path.clone());
        }
        self.paths.insert(path, export.target);
    }

    /// The names that a module or an enum exports. `importers` ends cycles of globs.
    fn exports(&self, parent: ItemId, importers: &mut Vec<ItemId>) -> BTreeMap<Name, Export> {
        let ids = match &self.item(parent).inner {
            _ if importers.contains(&parent) => return BTreeMap::new(),
            ItemEnum::Module(module) => &module.items,
            ItemEnum::Enum(definition) => &definition.variants,
            _ => return BTreeMap::new(),
        };
        importers.push(parent);
        let mut named = BTreeMap::new();
        let mut globbed: BTreeMap<Name, Vec<Export>> = BTreeMap::new();
        for (name, id) in self.members(parent, ids) {
            let item = self.item(id);
            let (name, target) = match &item.inner {
                ItemEnum::Module(module) if module.is_stripped => continue,
                ItemEnum::Impl(_) => continue,
                ItemEnum::Use(import) => {
                    let target = match import.id {
                        Some(id) => self.resolve(parent.krate, id),
                        None => Target::Foreign((import.source.clone(), Namespace::Type)),
                    };
                    match target {
                        Target::Item(source) if import.is_glob => {
                            for (name, mut export) in self.exports(source, importers) {
                                export.needs_feature |= needs_feature(item);
                                globbed.entry(name).or_default().push(export);
                            }
                            continue;
                        }
                        Target::Foreign(ref source) if import.is_glob => {
                            (format!("{{{}::*}}", source.0), target)
                        }
                        _ => (import.name.clone(), target),
                    }
                }
                _ => (name.to_owned(), Target::Item(id)),
            };
            let namespace = match &target {
                Target::Item(id) => Namespace::of(self.item(*id).inner.item_kind()),
                Target::Foreign(name) => name.1,
            };
            let needs_feature = needs_feature(item);
            named.insert(
                (name, namespace),
                Export {
                    target,
                    needs_feature,
                },
            );
        }
        importers.pop();
        // A named item shadows a glob. A name that two globs give to different items is unusable.
        for (name, exports) in globbed {
            if exports.iter().all(|it| it.target == exports[0].target) {
                named.entry(name).or_insert_with(|| exports[0].clone());
            }
        }
        named
    }
}

fn defined_name(description: &Crate, id: Id) -> Option<Name> {
    let summary = description.paths.get(&id)?;
    Some((summary.path.join("::"), Namespace::of(summary.kind)))
}

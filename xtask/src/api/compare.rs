//! Lists the changes between two APIs that can break code written for the older one.

use std::collections::BTreeSet;

use rustdoc_types::{Attribute, Enum, GenericParamDefKind, Item, ItemEnum, Trait};

use super::difference::{Difference, Kind};
use super::fields::{Fields, Style, is_non_exhaustive};
use super::impls::Impls;
use super::index::{Api, ItemId, Target, needs_feature};
use super::pairing::Pairing;
use super::scope::{Scope, instantiate, own_arguments, parameters, with_supertraits};
use super::term::{Head, PLUS, Term};

/// Traits that the compiler implements and that stable Rust cannot name.
const UNSTABLE_TRAITS: &[&str] = &[
    "core::clone::TrivialClone",
    "core::marker::Freeze",
    "core::marker::StructuralPartialEq",
    "core::marker::UnsafeUnpin",
];

pub(super) fn compare(old: &Api, new: &Api) -> BTreeSet<Difference> {
    let mut comparison = Comparison {
        old,
        new,
        pairing: Pairing::new(old, new),
        new_impls: Impls::new(new),
        differences: BTreeSet::new(),
    };
    comparison.features();
    comparison.paths();
    comparison.impls();
    comparison.differences
}

/// An item of one API, and the scope in which its types are read.
#[derive(Clone)]
struct Side<'a> {
    id: ItemId,
    item: &'a Item,
    scope: Scope<'a>,
}

impl<'a> Side<'a> {
    fn new(api: &'a Api, id: ItemId, scope: Scope<'a>) -> Self {
        let item = api.item(id);
        Self { id, item, scope }
    }

    /// The variants of an enum, or the items of a trait or an `impl`.
    fn members(&self, api: &'a Api) -> Vec<(&'a str, Self)> {
        let ids = match &self.item.inner {
            ItemEnum::Enum(it) => it.variants.as_slice(),
            ItemEnum::Trait(it) => &it.items,
            ItemEnum::Impl(it) => &it.items,
            _ => &[],
        };
        let members = api.members(self.id, ids).into_iter();
        let sides = members.map(|(name, id)| (name, Self::new(api, id, self.scope.clone())));
        sides.collect()
    }

    fn requirements(&self) -> BTreeSet<Term> {
        self.scope.requirements(&self.item.inner)
    }
}

struct Comparison<'a> {
    old: &'a Api,
    new: &'a Api,
    pairing: Pairing<'a>,
    new_impls: Impls<'a>,
    differences: BTreeSet<Difference>,
}

impl<'a> Comparison<'a> {
    fn report(&mut self, kind: Kind, subject: &str, detail: &str) {
        self.differences.insert(Difference {
            kind,
            subject: subject.to_owned(),
            detail: detail.to_owned(),
        });
    }

    fn expect_same(&mut self, kind: Kind, subject: &str, old: &Term, new: &Term) {
        if !self.pairing.same(old, new) {
            let detail = if old.to_string() == new.to_string() {
                format!("`{old:#}` became `{new:#}`")
            } else {
                format!("`{old}` became `{new}`")
            };
            self.report(kind, subject, &detail);
        }
    }

    fn features(&mut self) {
        for (package, features) in &self.old.features {
            let kept = self.new.features.get(package);
            for feature in features {
                if !kept.is_some_and(|kept| kept.contains(feature)) {
                    self.report(Kind::FeatureRemoved, &format!("{package}/{feature}"), "");
                }
            }
        }
    }

    fn paths(&mut self) {
        for (name, old) in &self.old.paths {
            let path = &name.0;
            if self.new.optional.contains(name) && !self.old.optional.contains(name) {
                self.report(Kind::FeatureRequired, path, "");
            }
            match (old, self.new.paths.get(name)) {
                (_, None) => self.report(Kind::PathRemoved, path, ""),
                (Target::Item(old), Some(new)) => self.path(path, *old, new),
                (Target::Foreign(_), Some(new)) => {
                    let old = instantiate(self.old, old, Vec::new());
                    let new = instantiate(self.new, new, Vec::new());
                    self.expect_same(Kind::TypeChanged, path, &old, &new);
                }
            }
        }
    }

    fn path(&mut self, path: &str, old_id: ItemId, target: &Target) {
        let old = Side::new(self.old, old_id, Scope::new(self.old, old_id));
        let Target::Item(new_id) = *target else {
            return self.report(Kind::FormChanged, path, "now an item of another crate");
        };
        let new = Side::new(self.new, new_id, Scope::new(self.new, new_id));
        if is_type(old.item) && is_type(new.item) {
            self.type_path(path, &old, &new);
        } else if self.same_kind(path, &old, &new) {
            self.member(path, &old, &new, &BTreeSet::new(), false);
        }
    }

    fn same_kind(&mut self, path: &str, old: &Side<'a>, new: &Side<'a>) -> bool {
        let (old, new) = (old.item.inner.item_kind(), new.item.inner.item_kind());
        if old != new {
            self.report(Kind::FormChanged, path, &format!("{old:?} became {new:?}"));
        }
        old == new
    }

    /// Compares a path that names a type, an alias or a trait in both APIs.
    fn type_path(&mut self, path: &str, old: &Side<'a>, new: &Side<'a>) {
        if !self.same_parameters(path, old, new) {
            return;
        }
        let arguments = own_arguments(&old.item.inner);
        let old_type = instantiate(self.old, &Target::Item(old.id), arguments.clone());
        let new_type = instantiate(self.new, &Target::Item(new.id), arguments);
        self.expect_same(Kind::TypeChanged, path, &old_type, &new_type);
        let required = parameters(&old.item.inner).filter(|it| !has_default(&it.kind));
        let required = own_arguments(&old.item.inner)[..required.count()].to_vec();
        let old_default = instantiate(self.old, &Target::Item(old.id), required.clone());
        if old_default != old_type {
            let new_default = instantiate(self.new, &Target::Item(new.id), required);
            self.expect_same(Kind::GenericsChanged, path, &old_default, &new_default);
        }
        if matches!(old.item.inner, ItemEnum::TypeAlias(_)) {
            return;
        }
        let has_constructor = Fields::of(self.old, old.id)
            .is_some_and(|it| it.style != Style::Named && it.is_constructible());
        if matches!(new.item.inner, ItemEnum::TypeAlias(_))
            && (has_constructor || matches!(old.item.inner, ItemEnum::Enum(_)))
        {
            self.report(Kind::BecameAlias, path, "");
        }
        if self.pairing.path(old.id) != Some(path) {
            return;
        }
        let Head::Item(id, _) = new_type.head else {
            return self.report(Kind::FormChanged, path, &format!("now `{new_type}`"));
        };
        let scope = Scope::new(self.new, id).bind(&self.new.item(id).inner, &new_type.arguments);
        let (mut old, mut new) = (old.clone(), Side::new(self.new, id, scope));
        if !matches!(old.item.inner, ItemEnum::Trait(_)) {
            old.scope = old.scope.with_self(old_type);
            new.scope = new.scope.with_self(new_type);
        }
        self.definition(path, &old, &new);
    }

    fn definition(&mut self, path: &str, old: &Side<'a>, new: &Side<'a>) {
        if !self.same_kind(path, old, new) {
            return;
        }
        self.bounds(path, &old.requirements(), &new.requirements());
        let is_repr = |attribute: &&Attribute| matches!(attribute, Attribute::Repr(_));
        let mut representation = old.item.attrs.iter().filter(is_repr);
        if !representation.all(|it| new.item.attrs.contains(it)) {
            self.report(Kind::ReprChanged, path, "");
        }
        match (&old.item.inner, &new.item.inner) {
            (ItemEnum::Enum(definition), _) => self.variants(path, definition, old, new),
            (ItemEnum::Trait(before), ItemEnum::Trait(after)) => {
                self.trait_header(path, (before, old), (after, new));
                self.trait_items(path, old, new);
            }
            _ => self.fields(path, old, new),
        }
    }

    /// Whether every list of generic arguments that the old item accepted fits the new one.
    fn same_parameters(&mut self, path: &str, old: &Side<'a>, new: &Side<'a>) -> bool {
        // A function's lifetimes are inferred, and compared as part of its signature.
        let is_function = matches!(old.item.inner, ItemEnum::Function(_));
        let list = |side: &Side<'a>| -> Vec<_> {
            let all = parameters(&side.item.inner);
            all.filter(|it| {
                !is_function || !matches!(it.kind, GenericParamDefKind::Lifetime { .. })
            })
            .collect()
        };
        let (before, after) = (list(old), list(new));
        let fits = before.len() <= after.len()
            && after[before.len()..].iter().all(|it| has_default(&it.kind))
            && before.iter().zip(&after).all(|(old, new)| {
                std::mem::discriminant(&old.kind) == std::mem::discriminant(&new.kind)
                    && (has_default(&new.kind) || !has_default(&old.kind))
            });
        if !fits {
            let [before, after] = [before, after].map(|list| {
                let names: Vec<_> = list.iter().map(|it| it.name.as_str()).collect();
                names.join(", ")
            });
            let detail = format!("`<{before}>` became `<{after}>`");
            self.report(Kind::GenericsChanged, path, &detail);
        }
        fits
    }

    /// Reports the requirements that only the new item has.
    fn bounds(&mut self, subject: &str, old: &BTreeSet<Term>, new: &BTreeSet<Term>) {
        let old = old.iter().map(|it| self.pairing.translate(it)).collect();
        let old = with_supertraits(self.new, old);
        // A requirement without parameters comes from an alias or an impl that became more general. No user must meet it.
        let is_open = |term: &&Term| {
            term.arguments[0]
                .contains(|head| matches!(head, Head::Parameter(_) | Head::Lifetime(_)))
        };
        let added = new.difference(&old).filter(is_open);
        let added: Vec<String> = added.map(|it| format!("`{it}`")).collect();
        if !added.is_empty() {
            let detail = format!("now requires {}", added.join(", "));
            self.report(Kind::BoundsChanged, subject, &detail);
        }
    }

    fn fields(&mut self, path: &str, old: &Side<'a>, new: &Side<'a>) {
        let (Some(before), Some(after)) =
            (Fields::of(self.old, old.id), Fields::of(self.new, new.id))
        else {
            return;
        };
        if before.is_constructible() && before.style != after.style {
            let detail = format!("{:?} became {:?}", before.style, after.style);
            return self.report(Kind::FormChanged, path, &detail);
        }
        for (name, type_) in &before.public {
            let subject = format!("{path}.{name}");
            match after.get(name) {
                None => self.report(Kind::FieldRemoved, &subject, ""),
                Some(other) => {
                    let (old, new) = (old.scope.type_(type_), new.scope.type_(other));
                    self.expect_same(Kind::TypeChanged, &subject, &old, &new);
                }
            }
        }
        if !before.is_constructible() {
            return;
        }
        if after.is_non_exhaustive {
            self.report(Kind::NonExhaustiveAdded, path, "");
        }
        if after.has_private {
            self.report(Kind::FieldAdded, path, "a private field");
        }
        for (name, _) in after.public.iter().filter(|it| before.get(it.0).is_none()) {
            self.report(Kind::FieldAdded, &format!("{path}.{name}"), "");
        }
    }

    fn variants(&mut self, path: &str, definition: &Enum, old: &Side<'a>, new: &Side<'a>) {
        if is_non_exhaustive(new.item) && !is_non_exhaustive(old.item) {
            self.report(Kind::NonExhaustiveAdded, path, "");
        }
        let (before, after) = (old.members(self.old), new.members(self.new));
        for (position, (name, variant)) in before.iter().enumerate() {
            let subject = format!("{path}::{name}");
            let Some(found) = after.iter().position(|it| it.0 == *name) else {
                self.report(Kind::VariantRemoved, &subject, "");
                continue;
            };
            let other = &after[found].1;
            if found != position {
                let detail = format!("from position {position} to {found}");
                self.report(Kind::VariantMoved, &subject, &detail);
            } else if discriminant(variant.item) != discriminant(other.item) {
                self.report(Kind::VariantMoved, &subject, "its discriminant changed");
            }
            self.fields(&subject, variant, other);
        }
        let is_serialised = definition.impls.iter().any(|&id| {
            let block = self.old.impl_block(old.id.child(id));
            let trait_ = block.filter(|it| it.blanket_impl.is_none());
            let trait_ = trait_.and_then(|it| it.trait_.as_ref());
            trait_.is_some_and(|it| it.path.rsplit("::").next() == Some("Serialize"))
        });
        let grows = is_serialised || is_non_exhaustive(old.item);
        for (position, (name, _)) in after.iter().enumerate() {
            if !before.iter().any(|it| it.0 == *name) {
                let kind = if grows && position >= before.len() {
                    Kind::VariantAppended
                } else {
                    Kind::VariantAdded
                };
                self.report(kind, &format!("{path}::{name}"), "");
            }
        }
    }

    fn trait_header(&mut self, path: &str, old: (&Trait, &Side<'a>), new: (&Trait, &Side<'a>)) {
        let [before, after] = [old, new].map(|(it, side)| side.scope.bounds("", &it.bounds));
        self.expect_same(Kind::BoundsChanged, path, &before, &after);
        if old.0.is_dyn_compatible && !new.0.is_dyn_compatible {
            self.report(Kind::TraitRestricted, path, "no longer dyn compatible");
        }
        if old.0.is_unsafe != new.0.is_unsafe {
            self.report(Kind::TraitRestricted, path, "its safety changed");
        }
    }

    fn trait_items(&mut self, path: &str, old: &Side<'a>, new: &Side<'a>) {
        let (before, after) = (old.members(self.old), new.members(self.new));
        for (name, member) in &before {
            let subject = format!("{path}::{name}");
            match after.iter().find(|it| it.0 == *name) {
                None => self.report(Kind::MemberRemoved, &subject, ""),
                Some((_, other)) if self.same_kind(&subject, member, other) => {
                    self.member(&subject, member, other, &old.requirements(), true);
                }
                Some(_) => {}
            }
        }
        for (name, member) in &after {
            let was_required = before
                .iter()
                .any(|it| it.0 == *name && is_required(it.1.item));
            if is_required(member.item) && !was_required {
                self.report(Kind::RequiredItemAdded, &format!("{path}::{name}"), "");
            }
        }
    }

    /// Compares two functions, constants, statics or associated types. The old one's parent requires `inherited`.
    ///
    /// Users also implement the items of a trait, so those must not become more general either.
    fn member(
        &mut self,
        path: &str,
        old: &Side<'a>,
        new: &Side<'a>,
        inherited: &BTreeSet<Term>,
        is_in_trait: bool,
    ) {
        if !self.same_parameters(path, old, new) {
            return;
        }
        let mut new = new.clone();
        new.scope = new
            .scope
            .bind(&new.item.inner, &own_arguments(&old.item.inner));
        if let (Some(before), Some(after)) = (declared_type(old), declared_type(&new)) {
            let kind = match old.item.inner {
                ItemEnum::Function(_) => Kind::SignatureChanged,
                _ => Kind::TypeChanged,
            };
            self.expect_same(kind, path, &before, &after);
        }
        if let (ItemEnum::Function(before), ItemEnum::Function(after)) =
            (&old.item.inner, &new.item.inner)
        {
            let (before, after) = (&before.header, &after.header);
            if before.is_const && !after.is_const {
                self.report(Kind::SignatureChanged, path, "no longer const");
            }
            if before.abi != after.abi
                || before.is_unsafe != after.is_unsafe && (after.is_unsafe || is_in_trait)
            {
                self.report(Kind::SignatureChanged, path, "its safety or ABI changed");
            }
        }
        if is_in_trait {
            let [before, after] = [old, &new].map(|side| {
                let requirements = side.requirements().into_iter().collect();
                Term::syntax("where ", PLUS, "", requirements)
            });
            self.expect_same(Kind::BoundsChanged, path, &before, &after);
        } else {
            self.bounds(
                path,
                &(inherited | &old.requirements()),
                &new.requirements(),
            );
        }
    }

    /// Compares every `impl` as soon as all the items in its header are paired.
    fn impls(&mut self) {
        let mut waiting: Vec<ItemId> = self.old.impls.values().flatten().copied().collect();
        loop {
            while let Some((path, old, new)) = self.pairing.take_discovered() {
                self.path(&path, old, &new);
            }
            let count = waiting.len();
            waiting.retain(|&id| !self.impl_block(id));
            if waiting.len() == count {
                return;
            }
        }
    }

    /// Returns false if the header names an item without a counterpart.
    fn impl_block(&mut self, id: ItemId) -> bool {
        let Some(block) = self.old.impl_block(id) else {
            return true;
        };
        let scope = Scope::new(self.old, id);
        let (header, owner) = (scope.impl_header(block), scope.type_(&block.for_));
        let translated = self.pairing.translate(&header);
        if translated.contains(|head| matches!(head, Head::Unpaired(..))) {
            return false;
        }
        let covering = self.new_impls.covering(&translated).into_iter();
        let covering: Vec<_> = covering
            .map(|(id, scope)| Side::new(self.new, id, scope))
            .collect();
        let path = match owner.head {
            Head::Item(id, _) => self.pairing.path(id).map(str::to_owned),
            _ => None,
        };
        let old = Side::new(self.old, id, scope.with_self(owner.clone()));
        let path = path.unwrap_or_else(|| format!("{owner:#}"));
        match header.arguments.as_slice() {
            [trait_, _] => self.trait_impl(trait_, &path, &old, covering.first()),
            _ => self.inherent_impl(&path, &old, &covering),
        }
        true
    }

    fn trait_impl(&mut self, trait_: &Term, owner: &str, old: &Side<'a>, new: Option<&Side<'a>>) {
        if matches!(&trait_.head, Head::Foreign(path) if UNSTABLE_TRAITS.contains(&path.as_str())) {
            return;
        }
        let subject = match trait_.head {
            Head::Item(..) => format!("impl {trait_:#} for {owner}"),
            _ => format!("impl {trait_} for {owner}"),
        };
        let Some(new) = new else {
            return self.report(Kind::ImplRemoved, &subject, "");
        };
        self.bounds(&subject, &old.requirements(), &new.requirements());
        let after = new.members(self.new);
        for (name, member) in old.members(self.old) {
            if let ItemEnum::AssocType { .. } = member.item.inner
                && let Some((_, other)) = after.iter().find(|it| it.0 == name)
            {
                let subject = format!("{name} in {subject}");
                self.member(&subject, &member, other, &old.requirements(), false);
            }
        }
    }

    fn inherent_impl(&mut self, owner: &str, old: &Side<'a>, covering: &[Side<'a>]) {
        let mut after = Vec::new();
        for block in covering {
            let members = block.members(self.new).into_iter();
            after.extend(members.map(|(name, member)| (name, member, block)));
        }
        let inherited = old.requirements();
        for (name, member) in old.members(self.old) {
            let subject = format!("{owner}::{name}");
            match after.iter().find(|it| it.0 == name) {
                None => self.report(Kind::MemberRemoved, &subject, ""),
                Some((_, other, block)) if self.same_kind(&subject, &member, other) => {
                    self.member(&subject, &member, other, &inherited, false);
                    let is_optional =
                        |sides: [&Side<'a>; 2]| sides.iter().any(|it| needs_feature(it.item));
                    if is_optional([block, other]) && !is_optional([old, &member]) {
                        self.report(Kind::FeatureRequired, &subject, "");
                    }
                    let granted = &inherited | &member.requirements();
                    self.bounds(&subject, &granted, &block.requirements());
                }
                Some(_) => {}
            }
        }
    }
}

fn is_type(item: &Item) -> bool {
    matches!(
        item.inner,
        ItemEnum::Struct(_)
            | ItemEnum::Enum(_)
            | ItemEnum::Union(_)
            | ItemEnum::Trait(_)
            | ItemEnum::TypeAlias(_)
    )
}

fn has_default(parameter: &GenericParamDefKind) -> bool {
    match parameter {
        GenericParamDefKind::Lifetime { .. } => false,
        GenericParamDefKind::Type { default, .. } => default.is_some(),
        GenericParamDefKind::Const { default, .. } => default.is_some(),
    }
}

/// Whether an item of a trait has no default.
fn is_required(item: &Item) -> bool {
    match &item.inner {
        ItemEnum::Function(function) => !function.has_body,
        ItemEnum::AssocConst { value, .. } => value.is_none(),
        ItemEnum::AssocType { type_, .. } => type_.is_none(),
        _ => false,
    }
}

fn discriminant(item: &Item) -> Option<&str> {
    match &item.inner {
        ItemEnum::Variant(variant) => Some(&variant.discriminant.as_ref()?.value),
        _ => None,
    }
}

/// A function's signature, the type of a constant or static, or the value or else the bounds of an associated type.
fn declared_type(side: &Side<'_>) -> Option<Term> {
    let scope = &side.scope;
    Some(match &side.item.inner {
        ItemEnum::Function(function) => scope.signature(&function.sig, &function.header),
        ItemEnum::Constant { type_, .. }
        | ItemEnum::AssocConst { type_, .. }
        | ItemEnum::AssocType {
            type_: Some(type_), ..
        } => scope.type_(type_),
        ItemEnum::AssocType { bounds, .. } => scope.bounds("", bounds),
        ItemEnum::Static(it) => {
            let before = if it.is_mutable { "mut " } else { "" };
            Term::syntax(before, "", "", vec![scope.type_(&it.type_)])
        }
        _ => return None,
    })
}

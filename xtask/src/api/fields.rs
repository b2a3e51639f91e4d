//! One view of the fields of a struct, union or variant.

use rustdoc_types::{Attribute, Id, Item, ItemEnum, StructKind, Type, VariantKind};

use super::index::{Api, ItemId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Unit,
    Tuple,
    Named,
}

pub(super) struct Fields<'a> {
    pub(super) style: Style,
    /// The fields of a tuple are named by their positions.
    pub(super) public: Vec<(&'a str, &'a Type)>,
    pub(super) has_private: bool,
    pub(super) is_non_exhaustive: bool,
}

pub(super) fn is_non_exhaustive(item: &Item) -> bool {
    item.attrs.contains(&Attribute::NonExhaustive)
}

impl<'a> Fields<'a> {
    pub(super) fn of(api: &'a Api, id: ItemId) -> Option<Self> {
        let tuple = |ids: &[Option<Id>]| {
            let public = ids.iter().flatten().copied().collect();
            (Style::Tuple, public, ids.contains(&None))
        };
        let item = api.item(id);
        let (style, ids, has_private) = match &item.inner {
            ItemEnum::Union(it) => (Style::Named, it.fields.clone(), it.has_stripped_fields),
            ItemEnum::Struct(definition) => match &definition.kind {
                StructKind::Unit => (Style::Unit, Vec::new(), false),
                StructKind::Tuple(ids) => tuple(ids),
                StructKind::Plain {
                    fields,
                    has_stripped_fields,
                } => (Style::Named, fields.clone(), *has_stripped_fields),
            },
            ItemEnum::Variant(variant) => match &variant.kind {
                VariantKind::Plain => (Style::Unit, Vec::new(), false),
                VariantKind::Tuple(ids) => tuple(ids),
                VariantKind::Struct { fields, .. } => (Style::Named, fields.clone(), false),
            },
            _ => return None,
        };
        let typed = |(name, id)| match &api.item(id).inner {
            ItemEnum::StructField(type_) => Some((name, type_)),
            _ => None,
        };
        Some(Self {
            style,
            public: api
                .members(id, &ids)
                .into_iter()
                .filter_map(typed)
                .collect(),
            has_private,
            is_non_exhaustive: is_non_exhaustive(item),
        })
    }

    /// Whether another crate can construct it and match it exhaustively.
    pub(super) fn is_constructible(&self) -> bool {
        !self.has_private && !self.is_non_exhaustive
    }

    pub(super) fn get(&self, name: &str) -> Option<&'a Type> {
        self.public.iter().find(|it| it.0 == name).map(|it| it.1)
    }
}

//! The ways in which an API can differ from an earlier one.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A kind of change that can break a user's code. `xtask/api.toml` names these in kebab case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Kind {
    FeatureRemoved,
    /// An item now exists only with a Cargo feature.
    FeatureRequired,
    PathRemoved,
    /// A struct became an enum, a tuple variant got named fields, or the like.
    FormChanged,
    /// Variants and tuple constructors cannot be imported through a type alias.
    BecameAlias,
    /// The type of an alias, field, constant or associated type.
    TypeChanged,
    GenericsChanged,
    BoundsChanged,
    ReprChanged,
    NonExhaustiveAdded,
    FieldRemoved,
    /// To a struct or variant that users could construct.
    FieldAdded,
    VariantRemoved,
    /// Its position or discriminant changed.
    VariantMoved,
    /// To an enum that is not expected to grow.
    VariantAdded,
    /// To an enum that is non-exhaustive or serialised.
    VariantAppended,
    /// A method, associated constant or associated type.
    MemberRemoved,
    SignatureChanged,
    /// Implementors must provide an item that is new or had a default.
    RequiredItemAdded,
    /// A trait became unsafe, or unusable as `dyn Trait`.
    TraitRestricted,
    ImplRemoved,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Difference {
    pub(super) kind: Kind,
    /// What changed, in the old API's names.
    pub(super) subject: String,
    /// How it changed, unless the kind says it all.
    pub(super) detail: String,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.subject)?;
        if !self.detail.is_empty() {
            write!(f, ": {}", self.detail)?;
        }
        Ok(())
    }
}

//! The types of the fields in messages, and how each is read back from text.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, GroupId, NodeId};
use crate::level::Level;

/// The inverse of `Display`. It may accept other spellings, since a decoded message is encoded again and compared.
pub(super) trait Field: Sized {
    fn parse(text: &str) -> Option<Self>;
}

/// One word, such as the name of a volume, snapshot or setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Name(pub String);

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Field for Name {
    fn parse(text: &str) -> Option<Self> {
        (!text.is_empty() && !text.contains(' ')).then(|| Self(text.into()))
    }
}

/// A list that may be abridged, as in `g1, g2 and 7 more`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct List<T> {
    /// The items that are named.
    pub named: Vec<T>,
    /// The number of further items.
    pub more: usize,
}

impl<T> List<T> {
    /// Names at most `named_max` of `items`, and counts the rest.
    #[must_use]
    pub fn abridged(mut items: Vec<T>, named_max: usize) -> Self {
        let more = items.len().saturating_sub(named_max);
        items.truncate(named_max);
        Self { named: items, more }
    }
}

impl<T: fmt::Display> fmt::Display for List<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, item) in self.named.iter().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            write!(f, "{separator}{item}")?;
        }
        match self.more {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

impl<T: Field> Field for List<T> {
    fn parse(text: &str) -> Option<Self> {
        let (named, more) = match text.split_once(" and ") {
            Some((named, more)) => (named, more.strip_suffix(" more")?.parse().ok()?),
            None => (text, 0),
        };
        let named = named.split(", ").map(T::parse).collect::<Option<_>>()?;
        Some(Self { named, more })
    }
}

impl Field for String {
    fn parse(text: &str) -> Option<Self> {
        Some(text.into())
    }
}

impl Field for usize {
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Field for u64 {
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Field for Level {
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().map(Self)
    }
}

impl Field for NodeId {
    fn parse(text: &str) -> Option<Self> {
        text.strip_prefix('n')?.parse().ok().map(Self)
    }
}

impl Field for GroupId {
    fn parse(text: &str) -> Option<Self> {
        text.strip_prefix('g')?.parse().ok().map(Self)
    }
}

impl Field for ClusterId {
    fn parse(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16).ok().map(Self)
    }
}

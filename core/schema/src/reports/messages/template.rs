//! Derives the encoder and the decoder of a released text from one template.

use alloc::vec::Vec;

use super::fields::Field;

/// Defines an enum of messages. Each variant is `Name { fields } = "code", "released text" => "displayed text";`, and the
/// displayed text may be left out if it is the same. `..Other;` marks the released position of that variant; new ones follow it.
///
/// A `{field}` ends where the literal text after it first occurs, except the last one, which takes the rest. So only the last
/// field may hold arbitrary text.
macro_rules! messages {
    (@displayed $released:literal) => { $released };
    (@displayed $released:literal $displayed:literal) => { $displayed };
    (@write $f:ident $released:literal) => { write!($f, $released) };
    (@write $f:ident $released:literal $displayed:literal) => { write!($f, $displayed) };
    (
        $(#[$doc:meta])*
        $visibility:vis enum $name:ident {$(
            $variant:ident $({ $($field:ident: $type:ty),+ })? = $code:literal, $released:literal $(=> $displayed:literal)?;
            $(..$other:ident;)?
        )+}
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "a variant's text shows the meaning of its fields")]
        $visibility enum $name {
            $(
                #[doc = concat!("`", $code, "`: ", messages!(@displayed $released $($displayed)?))]
                $variant $({ $($field: $type),+ })?,
                $(
                    /// `other`: a text without a variant, such as one of a newer release. It is displayed unchanged.
                    $other(alloc::string::String),
                )?
            )+
        }

        #[allow(dead_code, reason = "a private enum need not use every method")]
        impl $name {
            /// The stable, machine-readable name.
            #[must_use]
            $visibility const fn code(&self) -> &'static str {
                match self {
                    $(Self::$variant { .. } => $code,)+
                    Self::Other(_) => "other",
                }
            }

            /// The released text with its `{field}` placeholders; empty for `Other`.
            pub(crate) const fn template(&self) -> &'static str {
                match self {
                    $(Self::$variant { .. } => $released,)+
                    Self::Other(_) => "",
                }
            }

            /// The text for JSON, stored events and older peers. It is the same in every release.
            #[must_use]
            $visibility fn released_text(&self) -> alloc::string::String {
                match self {
                    $(Self::$variant $({ $($field),+ })? => alloc::fmt::format(format_args!($released)),)+
                    Self::Other(text) => text.clone(),
                }
            }

            /// The inverse of [`Self::released_text`]: the result always has exactly `text` as its released text.
            #[must_use]
            $visibility fn decode(text: &str) -> Self {
                type Build = fn(&$crate::messages::template::Captures<'_>) -> Option<$name>;
                const VARIANTS: &[(&str, Build)] = &[$(
                    ($released, |_captures| Some($name::$variant $({ $($field: _captures.parse(stringify!($field))?),+ })?)),
                )+];
                let mut candidates = VARIANTS.iter().filter_map(|(template, build)| {
                    build(&$crate::messages::template::Captures::split(template, text)?)
                });
                let exact = candidates.find(|candidate| candidate.released_text() == text);
                exact.unwrap_or_else(|| Self::Other(text.into()))
            }

            pub(crate) fn to_coded(&self) -> $crate::messages::CodedReason {
                let coded = $crate::messages::CodedReason::new(self.code(), self.released_text());
                match self {
                    $(Self::$variant $({ $($field),+ })? => coded $($(.with(stringify!($field), $field))+)?,)+
                    Self::Other(_) => coded,
                }
            }

            /// `Other` if the code is unknown, or a field is missing or invalid.
            pub(crate) fn from_coded(coded: &$crate::messages::CodedReason) -> Self {
                type Build = fn(&$crate::messages::CodedReason) -> Option<$name>;
                const VARIANTS: &[(&str, Build)] = &[$(
                    ($code, |_coded| Some($name::$variant $({ $($field: _coded.field(stringify!($field))?),+ })?)),
                )+];
                let variant = VARIANTS.iter().find(|(code, _)| *code == coded.code);
                variant.and_then(|(_, build)| build(coded)).unwrap_or_else(|| Self::Other(coded.text.clone()))
            }
        }

        impl core::fmt::Display for $name {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                match self {
                    $(Self::$variant $({ $($field),+ })? => messages!(@write f $released $($displayed)?),)+
                    Self::Other(text) => f.write_str(text),
                }
            }
        }

        #[cfg(test)]
        impl $crate::messages::tests::Message for $name {
            fn every_variant(_source: &mut $crate::messages::tests::Source) -> alloc::vec::Vec<Self> {
                alloc::vec![$(Self::$variant $({ $($field: $crate::messages::tests::Sample::sample(_source)),+ })?),+]
            }

            fn from_text(text: &str) -> Self {
                Self::decode(text)
            }

            fn parts(&self) -> (&'static str, &'static str, alloc::string::String) {
                (self.template(), self.code(), self.released_text())
            }
        }
    };
}

pub(super) use messages;

/// The part of a text that each placeholder of a template stands for.
pub(super) struct Captures<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Captures<'a> {
    /// `None` unless `text` has the template's literal parts, from its first byte to its last.
    pub(super) fn split(template: &'a str, text: &'a str) -> Option<Self> {
        let mut parts = template.split('{').peekable();
        let mut rest = text.strip_prefix(parts.next()?)?;
        let mut captures = Vec::new();
        while let Some(part) = parts.next() {
            let (name, literal) = part.split_once('}')?;
            let value;
            (value, rest) = match parts.peek() {
                Some(_) => rest.split_once(literal)?,
                None => (rest.strip_suffix(literal)?, ""),
            };
            captures.push((name, value));
        }
        rest.is_empty().then_some(Self(captures))
    }

    pub(super) fn parse<T: Field>(&self, field: &str) -> Option<T> {
        let (_, text) = self.0.iter().find(|(name, _)| *name == field)?;
        T::parse(text)
    }
}

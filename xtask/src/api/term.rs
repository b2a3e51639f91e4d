//! Types, bounds and signatures as trees that can be compared, whatever names the source used for them.

use std::collections::BTreeMap;
use std::fmt;

use super::index::ItemId;

/// The values of generic parameters and of `Self`, by name.
pub(super) type Bindings = BTreeMap<String, Term>;

/// The lifetime that was not written out.
pub(super) const ELIDED: &str = "'_";
/// Separates bounds, whose order has no meaning.
pub(super) const PLUS: &str = " + ";

/// The root of a [`Term`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Head {
    /// A type or trait of the workspace, and the path of its definition.
    Item(ItemId, String),
    /// An item of the old API that has no known counterpart in the new one.
    Unpaired(ItemId, String),
    /// An item of another crate, by the path of its definition.
    Foreign(String),
    /// A generic type parameter.
    Parameter(String),
    Lifetime(String),
    /// A parameter of an `impl`, which matches any term.
    Variable(String),
    /// A constraint on an associated type, among a trait's arguments.
    Constraint(String),
    /// Any other syntax: the text before, between and after the arguments.
    Syntax(String, &'static str, String),
}

/// A type, bound or signature, with aliases expanded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Term {
    pub(super) head: Head,
    pub(super) arguments: Vec<Self>,
}

impl Term {
    pub(super) fn new(head: Head, mut arguments: Vec<Self>) -> Self {
        if matches!(head, Head::Syntax(_, PLUS, _)) {
            arguments.sort();
        }
        Self { head, arguments }
    }

    pub(super) fn leaf(head: Head) -> Self {
        Self::new(head, Vec::new())
    }

    pub(super) fn text(text: &str) -> Self {
        Self::syntax(text, "", "", Vec::new())
    }

    pub(super) fn syntax(
        before: &str,
        between: &'static str,
        after: &str,
        arguments: Vec<Self>,
    ) -> Self {
        Self::new(
            Head::Syntax(before.into(), between, after.into()),
            arguments,
        )
    }

    /// Whether `test` holds for any head in the tree.
    pub(super) fn contains(&self, test: fn(&Head) -> bool) -> bool {
        test(&self.head) || self.arguments.iter().any(|term| term.contains(test))
    }

    /// Whether this pattern becomes `term` when its variables are replaced. Adds their values to `bindings`.
    pub(super) fn matches(&self, term: &Self, bindings: &mut Bindings) -> bool {
        match &self.head {
            Head::Variable(name) => {
                bindings.entry(name.clone()).or_insert_with(|| term.clone()) == term
            }
            Head::Lifetime(name) if name == ELIDED => true,
            head => {
                let mut pairs = self.arguments.iter().zip(&term.arguments);
                *head == term.head
                    && self.arguments.len() == term.arguments.len()
                    && pairs.all(|(pattern, term)| pattern.matches(term, bindings))
            }
        }
    }
}

/// Close to Rust's syntax. The alternate form has whole paths.
impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut between, mut after) = (", ", "");
        match &self.head {
            Head::Item(_, path) | Head::Unpaired(_, path) | Head::Foreign(path) => {
                let name = path.rsplit("::").next().filter(|_| !f.alternate());
                f.write_str(name.unwrap_or(path))?;
                if !self.arguments.is_empty() {
                    f.write_str("<")?;
                    after = ">";
                }
            }
            Head::Parameter(name)
            | Head::Lifetime(name)
            | Head::Variable(name)
            | Head::Constraint(name) => f.write_str(name)?,
            Head::Syntax(before, separator, end) => {
                f.write_str(before)?;
                (between, after) = (separator, end);
            }
        }
        for (position, argument) in self.arguments.iter().enumerate() {
            if position > 0 {
                f.write_str(between)?;
            }
            argument.fmt(f)?;
        }
        f.write_str(after)
    }
}

//! Coverage marks: what runs have exercised. A rule that no run has met is not known to hold.
//!
//! Owns the counting, and the lines in which a process tells `cargo xtask sim` of it. Each floor has its own table.

use std::collections::BTreeMap;
use std::fmt;

/// All marks of a floor, by the rule of the protocol that they concern.
pub type Table = [(&'static str, &'static [&'static str])];

/// The rule of each mark of a table, and how often it was met.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marks(BTreeMap<&'static str, (&'static str, u64)>);

impl Marks {
    /// All at zero.
    #[must_use]
    pub fn of(table: &Table) -> Self {
        let all = table
            .iter()
            .flat_map(|(rule, marks)| marks.iter().map(|mark| (*mark, (*rule, 0))));
        Self(all.collect())
    }

    /// Counts one.
    ///
    /// # Panics
    /// When the table lacks it: nobody would notice if it stayed away.
    pub fn note(&mut self, mark: &str) {
        let Some((_, times)) = self.0.get_mut(mark) else {
            panic!("the mark `{mark}` is in no table");
        };
        *times += 1;
    }

    /// How often one was met.
    #[must_use]
    pub fn times(&self, mark: &str) -> u64 {
        self.0.get(mark).map_or(0, |(_, times)| *times)
    }

    /// Counts those of another run too.
    pub fn add(&mut self, other: &Self) {
        for (mark, (rule, times)) in &other.0 {
            self.0.entry(mark).or_insert((rule, 0)).1 += times;
        }
    }
}

/// A line for each, also at zero: `mark TIMES RULE: WHAT`.
impl fmt::Display for Marks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all = self.0.iter();
        all.try_for_each(|(mark, (rule, times))| write!(f, "\nmark {times} {rule}: {mark}"))
    }
}

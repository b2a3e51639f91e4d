//! Coverage marks, which count the situations that runs have exercised. A rule that no run reaches is untested.
//!
//! A process reports its counts to `cargo xtask sim` as text lines. Each simulation level has its own table of marks.

use std::collections::BTreeMap;
use std::fmt;

/// All marks of a simulation level, grouped by protocol rule.
pub type Table = [(&'static str, &'static [&'static str])];

/// The rule and the count of each mark of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marks(BTreeMap<&'static str, (&'static str, u64)>);

impl Marks {
    /// Zero counts for all marks of a table.
    #[must_use]
    pub fn of(table: &Table) -> Self {
        let all = table
            .iter()
            .flat_map(|(rule, marks)| marks.iter().map(|mark| (*mark, (*rule, 0))));
        Self(all.collect())
    }

    /// Increments a mark.
    ///
    /// # Panics
    /// If the table lacks the mark, because its absence from a run would then go unnoticed.
    pub fn note(&mut self, mark: &str) {
        let Some((_, times)) = self.0.get_mut(mark) else {
            panic!("the mark `{mark}` is in no table");
        };
        *times += 1;
    }

    /// The count of a mark.
    #[must_use]
    pub fn times(&self, mark: &str) -> u64 {
        self.0.get(mark).map_or(0, |(_, times)| *times)
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (mark, (rule, times)) in &other.0 {
            self.0.entry(mark).or_insert((rule, 0)).1 += times;
        }
    }
}

/// One line for each mark, even at zero: `mark TIMES RULE: WHAT`.
impl fmt::Display for Marks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all = self.0.iter();
        all.try_for_each(|(mark, (rule, times))| write!(f, "\nmark {times} {rule}: {mark}"))
    }
}

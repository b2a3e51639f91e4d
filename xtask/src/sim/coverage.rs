//! The coverage marks of all seeds of a swarm together.
//!
//! Owns the sum and the verdict over it. Which marks there are, each process says: it names those at zero too.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, ensure};

/// How often each mark was met.
#[derive(Default)]
pub(crate) struct Coverage(BTreeMap<String, u64>);

impl Coverage {
    /// Adds the lines `mark TIMES WHAT` of what a process has printed.
    pub(crate) fn read(&mut self, text: &str) {
        for line in text.lines() {
            if let Some((times, what)) = line
                .strip_prefix("mark ")
                .and_then(|rest| rest.split_once(' '))
                && let Ok(times) = times.parse::<u64>()
            {
                *self.0.entry(what.to_owned()).or_default() += times;
            }
        }
    }

    pub(crate) fn add(&mut self, other: Self) {
        for (what, times) in other.0 {
            *self.0.entry(what).or_default() += times;
        }
    }

    /// Fails if one stayed at zero.
    pub(crate) fn judge(&self) -> Result<()> {
        ensure!(!self.0.is_empty(), "no seed has told of its marks");
        let unmet = self.0.iter().filter(|(_, times)| **times == 0);
        let unmet: Vec<_> = unmet.map(|(what, _)| what).collect();
        ensure!(unmet.is_empty(), "never happened: {unmet:?}");
        Ok(())
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all = self.0.iter();
        all.try_for_each(|(what, times)| writeln!(f, "{times:>9}  {what}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_must_be_met_by_some_seed() {
        let mut coverage = Coverage::default();
        coverage.read("seed 1: fine\nmark 0 P1: rare\nmark 2 P2: usual");
        assert!(coverage.judge().unwrap_err().to_string().contains("rare"));
        coverage.read("mark 1 P1: rare\nmark 0 P2: usual");
        assert!(coverage.judge().is_ok());
    }
}

//! The results of a part, whether they amount to a pass, and the summary of a run.

use std::fmt::Write as _;
use std::time::Duration;

use super::suite::Outcome;
use crate::sim::Coverage;

/// How many lines of a failure's cause the summary repeats.
const CAUSE_LINES: usize = 3;

/// The results of one part.
#[derive(Default)]
pub(super) struct Report {
    unit: &'static str,
    items: usize,
    passed: usize,
    /// The units that ran.
    size: u64,
    failures: Vec<String>,
    /// The items that were skipped or interrupted.
    omissions: Vec<String>,
    coverage: Coverage,
    spent: Duration,
    /// A failure of the part as a whole.
    pub(super) problem: Option<String>,
}

impl Report {
    pub(super) fn new(unit: &'static str, items: usize) -> Self {
        Self {
            unit,
            items,
            ..Self::default()
        }
    }

    pub(super) fn not_run(error: &anyhow::Error) -> Self {
        Self {
            problem: Some(format!("{error:#}")),
            ..Self::default()
        }
    }

    pub(super) fn skipped(reason: &anyhow::Error) -> Self {
        Self {
            omissions: vec![format!("as a whole: {reason:#}")],
            ..Self::default()
        }
    }

    /// Prints a failure at once, with its whole cause.
    pub(super) fn add(&mut self, item: &str, outcome: Outcome, replay: &dyn Fn(&str) -> String) {
        match outcome {
            Outcome::Passed { count, coverage } => {
                self.passed += 1;
                self.size += count;
                self.coverage.add(coverage);
            }
            Outcome::Failed(cause) => {
                let text = |lines| {
                    let cause = Vec::from_iter(cause.lines().take(lines)).join("\n    ");
                    format!("{item}\n    {cause}\n    replay: {}", replay(item))
                };
                println!("FAILED {}", text(usize::MAX));
                self.size += 1;
                self.failures.push(text(CAUSE_LINES));
            }
            Outcome::Skipped(reason) => self.omissions.push(format!("{item}: {reason}")),
            Outcome::Interrupted => self.omissions.push(format!(
                "{item}: too long for a sample; run {}",
                replay(item)
            )),
        }
    }

    pub(super) const fn has_results(&self) -> bool {
        self.size > 0
    }

    /// A sample need not meet every coverage mark.
    pub(super) fn finish(&mut self, spent: Duration, checks_marks: bool) {
        self.spent = spent;
        if !self.has_results() {
            self.problem.get_or_insert_with(|| "nothing ran".to_owned());
        } else if checks_marks && self.passed == self.items {
            self.problem = self.coverage.judge().err().map(|it| it.to_string());
        }
    }

    pub(super) const fn is_passed(&self) -> bool {
        self.problem.is_none() && self.failures.is_empty()
    }

    /// The result in one line.
    pub(super) fn verdict(&self) -> String {
        let mut words = vec![format!("{} of {} passed", self.passed, self.items)];
        for (count, what) in [
            (self.failures.len(), "FAILED"),
            (self.omissions.len(), "skipped"),
        ] {
            words.extend((count > 0).then(|| format!("{count} {what}")));
        }
        let problem = self.problem.as_ref().and_then(|it| it.lines().next());
        words.extend(problem.map(|it| format!("FAILED: {it}")));
        words.join("; ")
    }
}

/// The failures with their replay commands, and a Markdown table.
pub(super) fn render(reports: &[(String, Report)], total: Duration) -> String {
    let mut notes = String::new();
    let mut table = "| part | size | seconds | items |\n|---|---|---:|---|\n".to_owned();
    for (name, report) in reports {
        let failed = report.problem.iter().chain(&report.failures);
        notes.extend(failed.map(|it| format!("FAILED {name} {it}\n")));
        notes.extend((report.omissions.iter()).map(|it| format!("skipped {name} {it}\n")));
        let (size, unit, seconds) = (report.size, report.unit, report.spent.as_secs());
        let verdict = report.verdict().replace('|', "/");
        writeln!(
            table,
            "| `{name}` | {size} {unit} | {seconds} | {verdict} |"
        )
        .expect("a string takes any text");
    }
    let minutes = total.as_secs().div_ceil(60);
    format!("{notes}\n{table}\n{minutes} min in all, with builds")
}

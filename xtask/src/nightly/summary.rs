//! The summary of a run: its failures with their replay commands, and a Markdown table.

use std::collections::BTreeSet;
use std::time::Duration;

use super::progress::{Attempt, Progress, Tally};
use super::state::State;
use super::suite::Outcome;

/// How many lines of a failure's cause the summary repeats.
const CAUSE_LINES: usize = 3;

/// The summary of these parts. `commit` is the one that is checked out.
pub(super) fn render(state: &State, names: &[String], commit: &str) -> String {
    let mut lines = vec![String::new()];
    for name in names {
        lines.extend(notes(name, state.part(name), commit));
    }
    lines.push("\n| part | size | duration | result | commit |".to_owned());
    lines.push("|---|---|---:|---|---|".to_owned());
    lines.extend(names.iter().map(|name| row(name, state.part(name))));
    let spent = names.iter().map(|name| state.part(name).spent()).sum();
    lines.push(format!("\n{} in all, without builds\n", duration(spent)));
    lines.join("\n")
}

/// A failed item, with at most `lines` lines of its cause.
pub(super) fn failure(part: &str, attempt: &Attempt, lines: usize) -> String {
    let mut text = vec![format!(
        "FAILED {part} {} at {}",
        attempt.item, attempt.commit
    )];
    if let Outcome::Failed(cause) = &attempt.outcome {
        text.extend(cause.lines().take(lines).map(str::to_owned));
    }
    text.extend(attempt.replay.iter().map(|it| format!("replay: {it}")));
    text.join("\n    ")
}

/// The result of some items, in one line.
pub(super) fn verdict(tally: &Tally) -> String {
    let done = tally.passed + tally.failed + tally.skipped;
    let mut words = Vec::new();
    if let Some(problem) = &tally.problem {
        let cause = problem.lines().next().unwrap_or_default();
        words.push(format!("FAILED: {cause}"));
    }
    if tally.failed > 0 {
        words.push(format!("{} FAILED", tally.failed));
    }
    if tally.is_passed() {
        words.push("passed".to_owned());
    } else if tally.pending > 0 && done > 0 {
        words.push(format!(
            "cut short after {done} of {}",
            done + tally.pending
        ));
    } else if tally.needs_time() {
        words.push("not run".to_owned());
    }
    if tally.skipped > 0 {
        words.push(format!("{} skipped", tally.skipped));
    }
    words.join("; ")
}

/// The results of the items that the plan still has.
fn current(progress: &Progress) -> Vec<&Attempt> {
    let items = progress.plan().into_iter().flat_map(|plan| &plan.items);
    let items: BTreeSet<&String> = items.collect();
    let results = progress.results();
    results.filter(|it| items.contains(&it.item)).collect()
}

fn notes(name: &str, progress: &Progress, commit: &str) -> Vec<String> {
    let problem = progress.total().problem;
    let mut notes = Vec::from_iter(problem.map(|it| format!("FAILED {name}: {it}")));
    let current = current(progress);
    for attempt in progress.results() {
        let item = &attempt.item;
        match &attempt.outcome {
            Outcome::Failed(_) if current.iter().any(|it| it.item == *item) => {
                notes.push(failure(name, attempt, CAUSE_LINES));
            }
            Outcome::Failed(_) => notes.push(format!(
                "{name} {item} failed at {}, and is no longer in the part",
                attempt.commit
            )),
            Outcome::Skipped(reason) => notes.push(format!("skipped {name} {item}: {reason}")),
            Outcome::Passed { .. } | Outcome::Interrupted => {}
        }
    }
    let flaky = progress.recovered().iter().filter(|(_, same)| **same);
    notes.extend(flaky.map(|(item, _)| {
        format!("{name} {item} failed and then passed at the same commit; it may be flaky")
    }));
    let binaries: BTreeSet<_> = current.iter().flat_map(|it| &it.binary).collect();
    notes.extend(
        binaries
            .iter()
            .map(|it| format!("{name}: --binary was {it}")),
    );
    let older = current.iter().filter(|it| it.commit != commit).count();
    if older > 0 {
        notes.push(format!(
            "{name}: {older} of {} results are not from {commit}; --restart repeats the part",
            current.len()
        ));
    }
    notes
}

fn row(name: &str, progress: &Progress) -> String {
    let tally = progress.total();
    let size = match (progress.plan(), progress.first_seed()) {
        (Some(plan), seed) if tally.size > 0 => {
            let singular = plan.unit.strip_suffix('s').filter(|_| tally.size == 1);
            let seed = seed.filter(|_| plan.is_seeded);
            let seed = seed.map_or_else(String::new, |it| format!(", first seed {it}"));
            format!("{} {}{seed}", tally.size, singular.unwrap_or(&plan.unit))
        }
        _ => "-".to_owned(),
    };
    let mut result = vec![verdict(&tally).replace('|', "/")];
    for (same_commit, words) in [(false, "after a fix"), (true, "only on a retry")] {
        let recovered = progress.recovered().values();
        let count = recovered.filter(|it| **it == same_commit).count();
        result.extend((count > 0).then(|| format!("{count} passed {words}")));
    }
    let mut results = current(progress);
    results.sort_by_key(|attempt| attempt.spent_millis);
    let mut commits: Vec<&str> = results.iter().map(|it| it.commit.as_str()).collect();
    commits.dedup();
    format!(
        "| `{name}` | {size} | {} | {} | {} |",
        duration(progress.spent()),
        result.join("; "),
        commits.join(", ")
    )
}

fn duration(time: Duration) -> String {
    let seconds = time.as_secs();
    let minutes = (seconds + 30) / 60;
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{minutes} min"),
        _ => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}

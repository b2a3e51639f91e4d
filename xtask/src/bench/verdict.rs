//! What the figures of a comparison must show.
//!
//! Owns the demands: no row fails, none is slower than GlusterFS, commits and creates are twice as fast, a sequential
//! write reaches 200 MB/s. Deliberately knows nothing of how the figures came about.

use std::collections::BTreeMap;

use super::results::{Metric, Results};

const OURS: &str = "polyfs";
const PEER: &str = "glusterfs";
/// What must be twice as fast as the peer's.
const TWICE: &[&str] = &[
    "fio rand write 4K fsync=1, 1 job",
    "fio rand write 4K fsync=1, 8 jobs",
    "meta 1 proc create",
    "meta 8 procs create",
];
const SEQUENTIAL: &str = "fio seq write 1M, end_fsync";
const SEQUENTIAL_MB_S_MIN: f64 = 200.0;

/// What must hold, and whether it does.
pub(super) struct Demand {
    pub(super) holds: bool,
    /// A line for people.
    pub(super) text: String,
}

/// The demands.
pub(super) fn demands(results: &Results) -> Vec<Demand> {
    let mut lines = vec![nothing_fails(results), nothing_is_slower(results)];
    lines.extend(TWICE.iter().map(|name| twice(results, name)));
    lines.push(sequential(results));
    lines
}

fn nothing_fails(results: &Results) -> Demand {
    let ours = |(step, by): (&String, &BTreeMap<String, Vec<String>>)| {
        by.contains_key(OURS).then(|| step.clone())
    };
    let failed: Vec<String> = results.failures.iter().filter_map(ours).collect();
    line(failed.is_empty(), "no row fails", &failed.join(", "))
}

fn nothing_is_slower(results: &Results) -> Demand {
    let slower = |(name, metric): (&String, &Metric)| {
        let ratio = metric.ratio(OURS, PEER).filter(|ratio| *ratio < 1.0)?;
        Some(format!("{name} ({ratio:.2})"))
    };
    let slower: Vec<String> = results.metrics.iter().filter_map(slower).collect();
    line(
        slower.is_empty(),
        "no row is slower than GlusterFS",
        &slower.join("; "),
    )
}

fn twice(results: &Results, name: &str) -> Demand {
    let ratio = results
        .metrics
        .get(name)
        .and_then(|metric| metric.ratio(OURS, PEER));
    let found = ratio.map_or("not measured".to_owned(), |ratio| {
        format!("{ratio:.2} times")
    });
    let demand = format!("{name}: at least twice as fast as GlusterFS");
    line(ratio.is_some_and(|ratio| ratio >= 2.0), &demand, &found)
}

fn sequential(results: &Results) -> Demand {
    let metric = results.metrics.get(SEQUENTIAL);
    let speed = metric.and_then(|metric| metric.median(OURS));
    let unit = metric.map_or("", |metric| &metric.unit);
    let found = speed.map_or("not measured".to_owned(), |speed| {
        format!("{speed:.0} {unit}")
    });
    let demand = format!("{SEQUENTIAL}: at least {SEQUENTIAL_MB_S_MIN} MB/s");
    line(
        speed.is_some_and(|speed| speed >= SEQUENTIAL_MB_S_MIN),
        &demand,
        &found,
    )
}

fn line(holds: bool, demand: &str, found: &str) -> Demand {
    let word = if holds { "holds" } else { "**does not hold**" };
    let found = if found.is_empty() {
        String::new()
    } else {
        format!(": {found}")
    };
    let text = format!("* {demand}: {word}{found}");
    Demand { holds, text }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"{"started": "then", "profile": "quick", "machine": {"kernel": "6", "cpus": 2, "mem_gb": 24.0},
        "failures": {"git": {"native": ["x"]}}, "load": [[1, "a", "b", 0.5, 3.0]], "metrics": {
        "meta 1 proc create": {"unit": "ops/s", "higher_is_better": true,
            "values": {"polyfs": [10.0, 30.0, 20.0], "glusterfs": [10.0, 10.0, 10.0]}},
        "rm -rf": {"unit": "s", "higher_is_better": false,
            "values": {"polyfs": [2.0], "glusterfs": [1.0], "baseline": [0.5]}}}}"#;

    #[test]
    fn demands_are_judged_by_ratios_within_rounds() {
        let results: Results = serde_json::from_str(TEXT).expect("well formed");
        let demands = demands(&results);
        assert!(demands[0].holds && !demands[1].holds);
        let lines: Vec<String> = demands.into_iter().map(|demand| demand.text).collect();
        assert_eq!(lines[0], "* no row fails: holds");
        assert!(
            lines[1].ends_with("**does not hold**: rm -rf (0.50)"),
            "{}",
            lines[1]
        );
        let creates = lines.iter().find(|line| line.contains("1 proc create"));
        assert!(creates.is_some_and(|line| line.ends_with("holds: 2.00 times")));
        assert!(
            lines
                .last()
                .is_some_and(|line| line.contains("not measured"))
        );
    }

    #[test]
    fn the_table_shows_wins_losses_and_failures() {
        let results: Results = serde_json::from_str(TEXT).expect("well formed");
        let table = results.table();
        assert!(table.contains("| meta 1 proc create | ops/s | **20.0** | 10.0 |"));
        assert!(table.contains("| rm -rf | s | 2.00 | **1.00** |"));
        assert!(results.circumstances().contains("up to 3 rounds"));
        assert!(table.contains("Step `git` failed on native."));
    }
}

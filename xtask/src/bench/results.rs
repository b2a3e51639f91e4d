//! The harness's results, and their table.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::Deserialize;

/// Each target's name in the results and its heading, in the order of the columns.
const TARGETS: [(&str, &str); 10] = [
    ("native", "local disk"),
    ("bindfs", "bindfs"),
    ("polyfs", "PolyFS"),
    ("deferred", "PolyFS deferred"),
    ("tls", "PolyFS TCP+TLS"),
    ("encrypted", "PolyFS encrypted"),
    ("glusterfs", "GlusterFS"),
    ("cephfs", "CephFS"),
    ("moosefs", "MooseFS"),
    ("seaweedfs", "SeaweedFS"),
];
/// The references, which keep one copy.
pub(super) const UNREPLICATED: [&str; 2] = ["native", "bindfs"];
const WARM: &str = "fio seq read 1M warm";

/// What the harness wrote.
#[derive(Deserialize)]
pub(super) struct Results {
    started: String,
    profile: String,
    seconds: Option<u64>,
    machine: Machine,
    pub(super) metrics: BTreeMap<String, Metric>,
    pub(super) failures: BTreeMap<String, BTreeMap<String, Vec<String>>>,
    load: Vec<(u64, String, String, f64, f64)>,
}

#[derive(Deserialize)]
struct Machine {
    kernel: String,
    cpus: u64,
    mem_gb: f64,
}

#[derive(Deserialize)]
pub(super) struct Metric {
    pub(super) unit: String,
    higher_is_better: bool,
    /// By target, one for each round.
    values: BTreeMap<String, Vec<f64>>,
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    let upper = *values.get(middle)?;
    let even = values.len().is_multiple_of(2);
    Some(if even {
        f64::midpoint(values[middle - 1], upper)
    } else {
        upper
    })
}

impl Metric {
    /// A target's median over the rounds.
    pub(super) fn median(&self, target: &str) -> Option<f64> {
        median(self.values.get(target)?.clone())
    }

    /// A replicated filesystem's speed as a fraction of the fastest one's.
    pub(super) fn share_of_best(&self, target: &str) -> Option<f64> {
        let speed = |name: &str| {
            let value = self
                .median(name)
                .filter(|_| !UNREPLICATED.contains(&name))?;
            Some(if self.higher_is_better {
                value
            } else {
                value.recip()
            })
        };
        let speeds = TARGETS.iter().filter_map(|(name, _)| speed(name));
        Some(speed(target)? / speeds.fold(0.0, f64::max))
    }

    /// How many times as fast as the peer: the median of the rounds' own ratios, as the machine drifts between rounds.
    pub(super) fn ratio(&self, ours: &str, peer: &str) -> Option<f64> {
        let (ours, peer) = (self.values.get(ours)?, self.values.get(peer)?);
        let speed = |(ours, peer): (&f64, &f64)| {
            if self.higher_is_better {
                ours / peer
            } else {
                peer / ours
            }
        };
        median(ours.iter().zip(peer).map(speed).collect())
    }
}

impl Results {
    pub(super) fn load(path: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(path);
        let text = text.with_context(|| format!("the results in {}", path.display()))?;
        Ok(serde_json::from_str(&text)?)
    }

    /// The most rounds that any figure has.
    fn rounds(&self) -> Option<usize> {
        let series = self
            .metrics
            .values()
            .flat_map(|metric| metric.values.values());
        series.map(Vec::len).max()
    }

    /// When, where, and how busy the machine was.
    pub(super) fn circumstances(&self) -> String {
        let loads = self.load.iter().map(|(.., load)| *load);
        let load = median(loads.clone().collect()).unwrap_or_default();
        let worst = loads.fold(0.0, f64::max);
        format!(
            "Run of {}, profile `{}`, up to {} rounds of each row in {} s; {} CPUs, {} GiB, Linux {}; load average {load:.1} in \
             the median, {worst:.1} at most.",
            self.started,
            self.profile,
            self.rounds().unwrap_or_default(),
            self.seconds.unwrap_or_default(),
            self.machine.cpus,
            self.machine.mem_gb,
            self.machine.kernel,
        )
    }

    /// Takes the figures of warm reads from a run in which nothing dropped the caches between.
    pub(super) fn judge_warm_reads_by(&mut self, mut undisturbed: Self) {
        if let Some(row) = undisturbed.metrics.remove(WARM) {
            self.metrics.insert(WARM.to_owned(), row);
        }
    }

    /// The names and headings of the measured targets.
    pub(super) fn targets(&self) -> Vec<(&'static str, &'static str)> {
        let is_measured = |name: &str| {
            self.metrics
                .values()
                .any(|metric| metric.values.contains_key(name))
        };
        TARGETS
            .into_iter()
            .filter(|(name, _)| is_measured(name))
            .collect()
    }

    /// The medians as Markdown, with the fastest replicated filesystem in bold, followed by the failed steps.
    pub(super) fn table(&self) -> String {
        let (names, headings): (Vec<_>, Vec<_>) = self.targets().into_iter().unzip();
        let mut lines = vec![
            format!("| workload | unit | {} |", headings.join(" | ")),
            format!("|---|---|{}", "---:|".repeat(names.len())),
        ];
        for (workload, metric) in &self.metrics {
            let cell = |name: &&str| match metric.median(name) {
                Some(value) if metric.share_of_best(name) == Some(1.0) => {
                    format!("**{}**", rounded(value))
                }
                Some(value) => rounded(value),
                None => "-".to_owned(),
            };
            let cells: Vec<_> = names.iter().map(cell).collect();
            lines.push(format!(
                "| {workload} | {} | {} |",
                metric.unit,
                cells.join(" | ")
            ));
        }
        for (step, targets) in &self.failures {
            lines.extend(
                targets
                    .keys()
                    .map(|name| format!("\nStep `{step}` failed on {name}.")),
            );
        }
        lines.join("\n") + "\n"
    }
}

/// At least three significant digits, and at most three decimals.
pub(super) fn rounded(value: f64) -> String {
    let decimals = [100.0, 10.0, 1.0]
        .into_iter()
        .filter(|limit| value < *limit)
        .count();
    format!("{value:.decimals$}")
}

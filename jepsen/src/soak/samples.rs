//! The series of a soak: their CSV file, their table and their verdict.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::trend::Levels;

pub(super) const MIB: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Bytes,
    Count,
}

impl Unit {
    fn format(self, value: u64) -> String {
        match self {
            Self::Bytes => format!("{:.1}M", value as f64 / MIB as f64),
            Self::Count => value.to_string(),
        }
    }
}

/// A measured quantity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Gauge {
    pub(super) name: String,
    pub(super) unit: Unit,
    /// The least rise from one window to the next that is not noise.
    pub(super) tolerance: u64,
}

/// The value of every gauge at one quiet point.
pub(super) type Sample = Vec<(Gauge, u64)>;

pub(super) struct Samples {
    /// Gets each sample at once, so that an interrupted soak keeps them.
    file: File,
    series: Vec<(Gauge, Vec<u64>)>,
}

impl Samples {
    pub(super) fn create(path: &Path) -> Result<Self> {
        Ok(Self {
            file: File::create(path)
                .with_context(|| format!("cannot create {}", path.display()))?,
            series: Vec::new(),
        })
    }

    /// Adds the sample that followed a round.
    pub(super) fn push(&mut self, elapsed: Duration, round: &str, sample: Sample) -> Result<()> {
        if self.series.is_empty() {
            let names: Vec<&str> = sample.iter().map(|(gauge, _)| &*gauge.name).collect();
            writeln!(self.file, "seconds,round,{}", names.join(","))?;
            let empty = |(gauge, _): &(Gauge, u64)| (gauge.clone(), Vec::new());
            self.series = sample.iter().map(empty).collect();
        }
        let known = self.series.iter().map(|(gauge, _)| gauge);
        ensure!(
            known.eq(sample.iter().map(|(gauge, _)| gauge)),
            "the gauges differ from those of the first sample"
        );
        let mut row = format!("{},{round}", elapsed.as_secs());
        for ((_, values), (_, value)) in self.series.iter_mut().zip(sample) {
            values.push(value);
            write!(row, ",{value}")?;
        }
        Ok(writeln!(self.file, "{row}")?)
    }

    /// One finding for each series that keeps growing.
    pub(super) fn leaks(&self) -> Vec<String> {
        let leak = |(gauge, values): &(Gauge, Vec<u64>)| {
            let levels = Levels::of(values).filter(|levels| levels.grows(gauge.tolerance))?;
            let levels = levels.quartiles.map(|level| gauge.unit.format(level));
            Some(format!(
                "{} keeps growing: {}",
                gauge.name,
                levels.join(", ")
            ))
        };
        self.series.iter().filter_map(leak).collect()
    }

    /// A row for each series, with its levels if there are enough samples. `M` is MiB.
    pub(super) fn table(&self) -> String {
        let row = |name: &str, cells: &[String]| {
            let cells = cells.iter().map(|cell| format!("{cell:>10}"));
            format!("{name:<34}{}\n", cells.collect::<String>())
        };
        let titles = [
            "first",
            "peak",
            "last",
            "tolerance",
            "level 1",
            "level 2",
            "level 3",
            "level 4",
        ];
        let mut table = row("series", &titles.map(String::from));
        for (gauge, values) in &self.series {
            let ends = [values.first(), values.iter().max(), values.last()];
            let mut numbers: Vec<u64> = ends.into_iter().flatten().copied().collect();
            numbers.push(gauge.tolerance);
            numbers.extend(
                Levels::of(values)
                    .iter()
                    .flat_map(|levels| levels.quartiles),
            );
            let cells = numbers.into_iter().map(|value| gauge.unit.format(value));
            table += &row(&gauge.name, &cells.collect::<Vec<_>>());
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gauge(name: &str, unit: Unit) -> Gauge {
        Gauge {
            name: name.into(),
            unit,
            tolerance: 1,
        }
    }

    #[test]
    fn every_sample_is_kept_and_only_the_growing_series_is_reported() {
        let path = std::env::temp_dir().join(format!("polyfs-samples-{}", std::process::id()));
        let mut samples = Samples::create(&path).unwrap();
        for round in 0..24 {
            let sample = vec![
                (gauge("memory", Unit::Bytes), MIB),
                (gauge("threads", Unit::Count), round),
            ];
            let elapsed = Duration::from_secs(round * 30);
            samples.push(elapsed, "kill+mix", sample).unwrap();
        }
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(text.starts_with("seconds,round,memory,threads\n0,kill+mix,1048576,0\n"));
        assert_eq!(text.lines().count(), 25);
        assert_eq!(samples.leaks(), ["threads keeps growing: 9, 13, 17, 21"]);
        let table = samples.table();
        let last: Vec<&str> = table.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(last.join(" "), "threads 0 23 23 1 9 13 17 21");
        assert!(samples.push(Duration::ZERO, "", Vec::new()).is_err());
    }
}

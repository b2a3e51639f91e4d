//! Groups the series of one scrape into families for the Prometheus client.

use std::collections::BTreeMap;
use std::fmt;

use polyfs_schema::metrics::{BUCKETS_MICROS, Histogram};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

type Labels = Vec<(&'static str, String)>;

#[derive(Debug)]
enum Value {
    Gauge(f64),
    Counter(u64),
    Histogram(Histogram),
}

/// The series by name and help text. Names lack the prefix `polyfs_`, and those of counters the suffix `_total`.
#[derive(Debug, Default)]
pub(super) struct Exposition {
    families: BTreeMap<(&'static str, &'static str), Vec<(Labels, Value)>>,
    labels: Labels,
}

impl Exposition {
    /// Sets the labels of the series that follow.
    pub(super) fn with(&mut self, labels: &[(&'static str, &str)]) -> &mut Self {
        self.labels = labels
            .iter()
            .map(|(name, value)| (*name, (*value).to_owned()))
            .collect();
        self
    }

    pub(super) fn gauge(&mut self, name: &'static str, help: &'static str, value: f64) {
        self.push(name, help, Value::Gauge(value));
    }

    pub(super) fn flag(&mut self, name: &'static str, help: &'static str, value: bool) {
        self.gauge(name, help, value.into());
    }

    pub(super) fn counter(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.push(name, help, Value::Counter(value));
    }

    pub(super) fn histogram(&mut self, name: &'static str, help: &'static str, value: Histogram) {
        self.push(name, help, Value::Histogram(value));
    }

    fn push(&mut self, name: &'static str, help: &'static str, value: Value) {
        self.families
            .entry((name, help))
            .or_default()
            .push((self.labels.clone(), value));
    }

    pub(super) fn into_text(self) -> String {
        let (mut registry, mut text) = (Registry::with_prefix("polyfs"), String::new());
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("a string accepts any text");
        text
    }
}

impl Collector for Exposition {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for ((name, help), series) in &self.families {
            let kind = match series[0].1 {
                Value::Gauge(_) => MetricType::Gauge,
                Value::Counter(_) => MetricType::Counter,
                Value::Histogram(_) => MetricType::Histogram,
            };
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for (labels, value) in series {
                let mut out = family.encode_family(labels)?;
                match value {
                    Value::Gauge(value) => out.encode_gauge(value)?,
                    Value::Counter(value) => {
                        out.encode_counter::<NoLabelSet, _, u64>(value, None)?
                    }
                    Value::Histogram(value) => {
                        let bounds = BUCKETS_MICROS.iter().map(|micros| *micros as f64 / 1e6);
                        let buckets: Vec<_> =
                            bounds.chain([f64::INFINITY]).zip(value.counts).collect();
                        out.encode_histogram::<NoLabelSet>(
                            value.sum.as_secs_f64(),
                            value.count(),
                            &buckets,
                            None,
                        )?;
                    }
                }
            }
        }
        Ok(())
    }
}

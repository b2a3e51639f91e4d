//! The totals of a trace, by operation.

use std::time::Duration;

use polyfs_cli_support::format;
use polyfs_fuse::trace::{CallRecord, Message};
use polyfs_schema::escape::escaped;
use serde::Serialize;
use serde_json::{Value, json};

/// Far more than a mount has. The names come from another process, so they need a bound.
const OPERATIONS_MAX: usize = 128;

#[derive(Default, Serialize)]
struct Totals {
    operation: String,
    calls: u64,
    errors: u64,
    bytes: u64,
    total_us: u64,
    max_us: u64,
}

/// Covers the finished calls that were printed.
#[derive(Default)]
pub(super) struct Summary {
    /// By descending total time.
    operations: Vec<Totals>,
    dropped: u64,
}

impl Summary {
    pub(super) fn add(&mut self, message: &Message) {
        match message {
            Message::Call(call) if call.result.is_some() => self.add_call(call),
            Message::Dropped(calls) => self.dropped = self.dropped.saturating_add(*calls),
            _ => {}
        }
    }

    fn add_call(&mut self, call: &CallRecord) {
        let all = &mut self.operations;
        let known = all.iter().position(|it| it.operation == call.operation);
        let mut totals = known.map(|index| all.remove(index)).unwrap_or_default();
        totals.operation.clone_from(&call.operation);
        totals.calls += 1;
        totals.errors += u64::from(call.result.as_deref() != Some("ok"));
        totals.bytes = totals.bytes.saturating_add(call.bytes.unwrap_or(0));
        totals.total_us = totals.total_us.saturating_add(call.duration_us);
        totals.max_us = totals.max_us.max(call.duration_us);

        let index = all.partition_point(|it| it.total_us >= totals.total_us);
        all.insert(index, totals);
        all.truncate(OPERATIONS_MAX);
    }

    fn calls(&self) -> u64 {
        self.operations.iter().map(|it| it.calls).sum()
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "event": "summary",
            "calls": self.calls(),
            "dropped": self.dropped,
            "operations": self.operations,
        })
    }

    pub(super) fn text(&self) -> String {
        let time = |micros| format!("{:.1?}", Duration::from_micros(micros));
        let mut table = format::table(&[
            "operation",
            "calls",
            "errors",
            "bytes",
            "total",
            "mean",
            "max",
        ]);
        for it in &self.operations {
            table.add_row([
                escaped(&it.operation).to_string(),
                it.calls.to_string(),
                it.errors.to_string(),
                format::bytes(it.bytes),
                time(it.total_us),
                time(it.total_us / it.calls),
                time(it.max_us),
            ]);
        }
        let (calls, dropped) = (self.calls(), self.dropped);
        format!("\n{table}\nfinished calls: {calls} shown, {dropped} dropped")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_calls_are_summed_with_the_costliest_operation_first() {
        let mut summary = Summary::default();
        for (operation, result, duration_us) in [
            ("read", Some("ok"), 50),
            ("fsync", Some("ok"), 40),
            ("fsync", None, 9000),
            ("fsync", Some("EIO"), 20),
        ] {
            let mut call = Box::<CallRecord>::default();
            call.operation = operation.into();
            call.result = result.map(Into::into);
            call.duration_us = duration_us;
            summary.add(&Message::Call(call));
        }
        summary.add(&Message::Dropped(7));
        assert_eq!(
            summary.json()["operations"][0],
            json!({"operation": "fsync", "calls": 2, "errors": 1, "bytes": 0, "total_us": 60, "max_us": 40})
        );
        assert!(summary.text().ends_with("calls: 3 shown, 7 dropped"));
    }
}

//! Nothing is logged as an error that a run gives no cause for: operators are woken by such lines.
//!
//! Owns the verdict over them. Deliberately does not know what went wrong in a run: each world says which words it expects.

use std::collections::BTreeSet;

use polyfs_net::log_event::LogEvent;

/// The distinct events logged at level ERROR: their type, and `target: message`.
#[derive(Clone, Debug, Default)]
pub struct Alarms(pub(crate) BTreeSet<(Option<LogEvent>, String)>);

impl Alarms {
    /// Drops the events of an expected type.
    pub(crate) fn without(mut self, expected: LogEvent) -> Self {
        self.0.retain(|(kind, _)| *kind != Some(expected));
        self
    }

    /// Fails unless each line contains an expected text. This is for openraft, whose events have no type.
    pub(crate) fn judge(&self, expected: &[&str]) -> Result<(), String> {
        let is_expected = |line: &str| expected.iter().any(|words| line.contains(words));
        let others: Vec<_> = self
            .0
            .iter()
            .filter(|(_, line)| !is_expected(line))
            .collect();
        match others.is_empty() {
            true => Ok(()),
            false => Err(format!("errors were logged without a cause: {others:#?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::marks::Seen;

    #[test]
    fn an_error_of_anybody_needs_a_cause_and_a_warning_none() {
        let seen = Seen::default();
        let _listening = seen.listen();
        tracing::warn!("it rains");
        assert_eq!(seen.alarms().judge(&[]), Ok(()));
        tracing::error!(target: "library", "it burns");
        let wrong = seen.alarms().judge(&["rains"]).unwrap_err();
        assert!(wrong.contains("library: it burns"), "{wrong}");
        assert_eq!(seen.alarms().judge(&["burns"]), Ok(()));
    }
}

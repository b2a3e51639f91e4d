//! The output of commands that report as they work: text, or one JSON object at the end.

use parking_lot::Mutex;
use polyfs_cli_support::output;
use polyfs_command_line::output_format::OutputFormat;
use serde_json::{Map, Value};

/// Prints a command's text, and collects the fields of its JSON result.
pub(crate) struct Reporter {
    /// `None` without `--json`.
    fields: Option<Mutex<Map<String, Value>>>,
}

impl Reporter {
    /// A reporter that only prints text.
    pub(crate) const fn text() -> Self {
        Self { fields: None }
    }

    /// Runs a command. With `--json`, prints its fields even if it fails, since they show what is lost.
    pub(crate) fn run(
        format: OutputFormat,
        command: impl FnOnce(&Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let reporter = Self {
            fields: format.json.then(Mutex::default),
        };
        let result = command(&reporter);
        reporter.set("done", result.is_ok());
        if let Err(error) = &result {
            reporter.set("why", output::explain(error));
        }
        let json = reporter.fields.map(|it| Value::Object(it.into_inner()));
        let printed = json.map_or(Ok(()), |json| output::print(&format!("{json:#}")));
        result.and(printed)
    }

    pub(crate) const fn is_json(&self) -> bool {
        self.fields.is_some()
    }

    /// Prints a line. With `--json` it goes to stderr, so that an operator still sees what a prompt is about.
    pub(crate) fn print(&self, text: &str) -> anyhow::Result<()> {
        if self.is_json() {
            output::notice(text);
            return Ok(());
        }
        output::print(text)
    }

    /// Sets a field of the JSON result.
    pub(crate) fn set(&self, key: &str, value: impl Into<Value>) {
        if let Some(fields) = &self.fields {
            fields.lock().insert(key.to_owned(), value.into());
        }
    }
}

//! Prints results to stdout and errors to stderr, and maps errors to exit codes.
//!
//! A closed stdout, as after `| head -1`, is not an error.

use std::io::{ErrorKind, Write as _};
use std::process::ExitCode;

use polyfs_net::find::FindError;
use polyfs_schema::escape::{escaped, needs_escape};

use crate::progress;

/// Missing or conflicting arguments. The exit code is 2.
#[derive(Debug)]
pub struct Usage(pub String);

impl std::fmt::Display for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Usage {}

/// The exit code for wrong usage, the same as the argument parser's.
pub const USAGE: u8 = 2;

/// Creates a usage error.
pub fn usage(text: impl Into<String>) -> anyhow::Error {
    Usage(text.into()).into()
}

/// Prints a line to stdout.
pub fn print(text: &str) -> anyhow::Result<()> {
    print_to_reader(text).map(drop)
}

/// Prints a line to stdout. Returns `false` if the reader has closed it.
pub fn print_to_reader(text: &str) -> anyhow::Result<bool> {
    write_line(&printable(text))
}

/// Clears the terminal, then works like [`print_to_reader`].
pub fn redraw(text: &str) -> anyhow::Result<bool> {
    write_line(&format!("\x1b[H\x1b[2J{}", printable(text)))
}

/// Prints to stderr, whatever the log level. A closed stderr is ignored.
pub fn notice(text: &str) {
    let _ = progress::suspend(|| writeln!(std::io::stderr(), "{}", printable(text)));
}

/// Escapes all control characters but newlines and tabs. Those that a JSON string may hold unescaped get JSON's own escape,
/// so a JSON document keeps its value.
fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\t' => shown.push(c),
            ..' ' => shown += &escaped(&c.to_string()).to_string(),
            c if needs_escape(c) => shown += &format!("\\u{:04x}", u32::from(c)),
            c => shown.push(c),
        }
    }
    shown
}

fn write_line(text: &str) -> anyhow::Result<bool> {
    let mut out = std::io::stdout();
    let printed = progress::suspend(|| writeln!(out, "{text}").and_then(|()| out.flush()));
    match printed {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        other => Ok(other.map(|()| true)?),
    }
}

/// Prints an error, and returns its exit code.
pub fn fail(error: &anyhow::Error) -> ExitCode {
    notice(&format!("polyfs: {}", escaped(&explain(error))));
    if is_usage(error) {
        ExitCode::from(USAGE)
    } else {
        ExitCode::FAILURE
    }
}

pub fn is_usage(error: &anyhow::Error) -> bool {
    error.is::<Usage>() || matches!(error.downcast_ref(), Some(FindError::NobodyToAsk))
}

/// Joins an error and its causes. Skips a cause that an outer message already includes.
pub fn explain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let cause = cause.to_string();
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text += ": ";
            text += &cause;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::Context as _;

    /// An error that both prints its cause and returns it as its source.
    #[derive(Debug)]
    struct Outer(std::fmt::Error);

    impl std::fmt::Display for Outer {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "the file is damaged ({}): remove it", self.0)
        }
    }

    impl std::error::Error for Outer {
        fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
            Some(&self.0)
        }
    }

    #[test]
    fn output_has_no_control_characters_and_json_keeps_its_value() {
        let name = "a\x1b[2J\r\x7f\u{9b}\u{202e}é";
        assert_eq!(printable(name), r"a\x1b[2J\r\u007f\u009b\u202eé");
        let json = printable(&format!("{:#}", serde_json::json!([name])));
        assert_eq!(serde_json::from_str::<Vec<String>>(&json).unwrap(), [name]);
    }

    #[test]
    fn a_cause_is_printed_once() {
        let cause = std::fmt::Error;
        let message = cause.to_string();
        let error = anyhow::Error::new(Outer(cause)).context("at start");
        let text = explain(&error);
        assert_eq!(text.matches(&message).count(), 1, "{text}");
        assert!(text.starts_with("at start: the file is damaged"), "{text}");
    }

    #[test]
    fn a_usage_error_is_recognised_behind_context() {
        let failed: anyhow::Result<()> = Err(usage("give --listen"));
        let error = failed.context("the waypoint").expect_err("it failed");
        assert!(is_usage(&error));
        assert!(is_usage(&FindError::NobodyToAsk.into()));
        assert!(!is_usage(&anyhow::anyhow!("the disk is gone")));
    }
}

//! No process panics or logs an error: none of the faults here is a reason to wake an operator.

use std::path::Path;

use anyhow::Result;

/// The first such line of each log in a directory.
pub(crate) fn in_logs(home: &Path) -> Result<Vec<String>> {
    in_logs_of(home, "")
}

/// The same for the logs whose names start with `prefix`.
pub(crate) fn in_logs_of(home: &Path, prefix: &str) -> Result<Vec<String>> {
    first_lines(home, prefix, is_alarm)
}

/// The same for panics alone.
pub(crate) fn panics_in_logs(home: &Path) -> Result<Vec<String>> {
    first_lines(home, "", is_panic)
}

fn first_lines(home: &Path, prefix: &str, matches: fn(&str) -> bool) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(home)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_name().to_string_lossy().starts_with(prefix)
            && path.extension().is_some_and(|extension| extension == "log")
        {
            let text = std::fs::read(&path)?;
            let text = String::from_utf8_lossy(&text);
            let line = text.lines().find(|line| matches(line));
            found.extend(line.map(|line| format!("{} says {line}", path.display())));
        }
    }
    Ok(found)
}

fn is_alarm(line: &str) -> bool {
    let mut first = line.split_whitespace().take(2);
    first.any(|word| word == "ERROR" || word == "error:") || is_panic(line)
}

fn is_panic(line: &str) -> bool {
    line.contains("panicked at")
}

#[cfg(test)]
mod tests {
    use super::is_alarm;

    #[test]
    fn a_warning_about_an_error_is_none() {
        assert!(is_alarm("2026-12-25T09:00:00Z ERROR the replica stops"));
        assert!(is_alarm("thread 'log' panicked at node/src/node.rs:1:1:"));
        assert!(!is_alarm(
            "2026-12-25T09:00:00Z  WARN a connection broke, error: reset"
        ));
    }
}

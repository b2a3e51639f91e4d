//! Prints the result of a command as text or JSON, and gives each failure its `code`.

use std::fmt;

use polyfs_access::volume::clones::CloneError;
use polyfs_access::volume::erasure::ErasureError;
use polyfs_cli_support::output;
use polyfs_command_line::CommonOptions;
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::status::Verdict;
use polyfs_schema::volume::VolumeError;
use serde_json::{Value, json};

use crate::advice::Advisor;

/// An error with its `code` for `--json`.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: &'static str,
    pub(crate) message: String,
    /// Further keys for `--json`.
    pub(crate) details: Vec<(&'static str, Value)>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

pub(crate) fn failure(code: &'static str, message: impl Into<String>) -> anyhow::Error {
    let message = message.into();
    Failure {
        code,
        message,
        details: Vec::new(),
    }
    .into()
}

/// Prints a command's result, which is given as JSON and as text.
pub(crate) fn report(
    common: &CommonOptions,
    result: anyhow::Result<(Value, String)>,
) -> anyhow::Result<()> {
    match result {
        Ok((json, _)) if common.json => output::print(&format!("{json:#}")),
        Ok((_, text)) => output::print(&text),
        Err(error) => {
            if common.json {
                // Docker's errors and Kubernetes' events show this text.
                let why = Advisor::local()
                    .explain(&error)
                    .unwrap_or_else(|| error.to_string());
                let mut json = json!({ "done": false, "code": code(&error), "why": why });
                let failure = error.downcast_ref::<Failure>();
                for (key, value) in failure.iter().flat_map(|it| &it.details) {
                    json[*key] = value.clone();
                }
                output::print(&format!("{json:#}"))?;
            }
            Err(error)
        }
    }
}

pub(crate) fn print(options: &CommonOptions, json: &Value, text: &str) -> anyhow::Result<()> {
    match options.json {
        true => output::print(&format!("{json:#}")),
        false => output::print(text),
    }
}

/// A verdict in text and JSON.
pub(crate) const fn health_name(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Ok => "ok",
        Verdict::Degraded => "degraded",
        Verdict::Unavailable => "unavailable",
    }
}

/// The `code` of a failure in `--json`.
pub(crate) fn code(error: &anyhow::Error) -> &'static str {
    if let Some(failure) = error.downcast_ref::<Failure>() {
        return failure.code;
    }
    match error.downcast_ref() {
        Some(ErasureError::Volume(error)) => return volume_code(Some(error)),
        Some(_) => return "refused",
        None => {}
    }
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(CloneError::Snapshot(error)), _) | (_, Some(error)) => snapshot_code(error),
        (Some(CloneError::Volume(error)), _) => volume_code(Some(error)),
        (Some(CloneError::Mounted(..)), _) => "mounted",
        (Some(CloneError::Exists(_)), _) => "exists",
        (Some(CloneError::Stalled(_)) | None, None) => volume_code(error.downcast_ref()),
    }
}

const fn snapshot_code(error: &SnapshotError) -> &'static str {
    match error {
        SnapshotError::NotFound(_) | SnapshotError::NoVolume => "not_found",
        SnapshotError::InUse { .. } => "mounted",
        SnapshotError::Exists(_) => "exists",
        SnapshotError::Unavailable | SnapshotError::Unresponsive(_) => "unavailable",
        _ => "refused",
    }
}

const fn volume_code(error: Option<&VolumeError>) -> &'static str {
    match error {
        Some(VolumeError::NotFound(_)) => "not_found",
        Some(VolumeError::Mounted { .. } | VolumeError::SeveralWriters { .. }) => "mounted",
        Some(VolumeError::Exists(_) | VolumeError::NameTaken(_)) => "exists",
        Some(VolumeError::Unavailable) | None => "unavailable",
        Some(_) => "refused",
    }
}

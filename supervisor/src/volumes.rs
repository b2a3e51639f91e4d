//! Runs `polyfs volume` commands, and parses their JSON.

use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::command;
use crate::host_dir::HostDir;

const TIMEOUT: Duration = Duration::from_secs(25);
const USAGE_EXIT_CODE: i32 = 2;

/// A volume as the commands print it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct VolumeInfo {
    pub name: String,
    state: String,
    /// The quota, in bytes.
    pub size: Option<i64>,
    pub used_bytes: i64,
    pub exclusive: bool,
    /// The host whose session holds an exclusive volume.
    pub writer: Option<String>,
}

impl VolumeInfo {
    /// Whether it can be mounted.
    pub fn is_ready(&self) -> bool {
        self.state == "ready"
    }
}

/// Why a command failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    NotFound,
    Mounted,
    Exists,
    Refused,
    /// An argument is invalid.
    Usage,
    /// The command may have taken effect.
    #[serde(other)]
    Unavailable,
}

#[derive(Debug, Deserialize)]
#[non_exhaustive]
pub struct Failure {
    #[serde(rename = "code")]
    pub cause: Cause,
    pub why: String,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.why)
    }
}

impl std::error::Error for Failure {}

/// The volumes that are not removed.
pub async fn list(dir: &HostDir) -> Result<Vec<VolumeInfo>, Failure> {
    run(dir, &["volume", "list", "--json"]).await
}

/// `None` if no volume has the name, or can have it.
pub async fn find(dir: &HostDir, name: &str) -> Result<Option<VolumeInfo>, Failure> {
    match change(
        dir,
        &["volume", "show", "--json", "--", name].map(String::from),
    )
    .await
    {
        // The command also accepts the label of a removed volume.
        Ok(volume) => Ok(Some(volume).filter(|volume| volume.name == name)),
        Err(failure) if matches!(failure.cause, Cause::NotFound | Cause::Usage) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Runs a command that prints one volume. Its `words` must include `--json`.
pub async fn change(dir: &HostDir, words: &[String]) -> Result<VolumeInfo, Failure> {
    #[derive(Deserialize)]
    struct Done {
        volume: VolumeInfo,
    }
    let done: Done = run(dir, &Vec::from_iter(words.iter().map(String::as_str))).await?;
    Ok(done.volume)
}

async fn run<T: DeserializeOwned>(dir: &HostDir, arguments: &[&str]) -> Result<T, Failure> {
    let unavailable = |error: anyhow::Error| Failure {
        cause: Cause::Unavailable,
        why: format!("{error:#}"),
    };
    let output = command::output(dir, arguments, TIMEOUT).await;
    let output = output.map_err(unavailable)?;
    if !output.status.success()
        && let Ok(failure) = serde_json::from_slice(&output.stdout)
    {
        return Err(failure);
    }
    if output.status.code() == Some(USAGE_EXIT_CODE) {
        // The first paragraph has the possible values too.
        let text = String::from_utf8_lossy(&output.stderr);
        let lines = text.lines().take_while(|line| !line.is_empty());
        let lines = lines.map(|line| command::error_message(line).unwrap_or(line).trim());
        return Err(Failure {
            cause: Cause::Usage,
            why: Vec::from_iter(lines).join(" "),
        });
    }
    let stdout = command::checked(output).map_err(unavailable)?;
    serde_json::from_slice(&stdout).map_err(|error| unavailable(error.into()))
}

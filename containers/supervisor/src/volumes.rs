//! Runs `polyfs volume` commands, and parses their JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_schema::volume::check_name;
use polyfs_schema::volume::claim::{Claim, is_claim_name};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::command;
use crate::host_dir::HostDir;

const TIMEOUT: Duration = Duration::from_secs(25);
const USAGE_EXIT_CODE: i32 = 2;

/// A volume as the commands print it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct VolumeInfo {
    pub name: String,
    state: String,
    /// The quota, in bytes.
    pub size: Option<i64>,
    pub used_bytes: i64,
    pub exclusive: bool,
    metadata: String,
    /// The host whose session holds an exclusive volume.
    pub writer: Option<String>,
    /// The hosts that have it mounted.
    pub mounts: Vec<String>,
    /// Only [`find`] reports it, and only if it is known.
    origin: Option<Origin>,
}

#[derive(Clone, Debug, Deserialize)]
struct Origin {
    /// `None` if the volume is not a clone.
    volume: Option<String>,
}

impl VolumeInfo {
    /// Whether it is known not to come from `source`: a volume, `VOLUME@SNAPSHOT`, or `None` for an empty one.
    /// Snapshots of one volume are not told apart.
    pub fn has_other_source(&self, source: Option<&str>) -> bool {
        // A label such as `db+removed-7` begins with the name too.
        let wanted = source.and_then(|it| it.split(['@', '+']).next());
        !wanted.is_some_and(is_claim_name)
            && self
                .origin
                .as_ref()
                .is_some_and(|origin| origin.volume.as_deref() != wanted)
    }

    /// False only if it is known to have started empty.
    pub fn may_be_clone(&self) -> bool {
        self.origin.as_ref().is_none_or(|it| it.volume.is_some())
    }

    pub fn defers_metadata(&self) -> bool {
        self.metadata == "deferred"
    }

    /// Whether it can be mounted.
    pub fn is_ready(&self) -> bool {
        self.state == "ready"
    }
}

/// Why a command failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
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
    run_if_exists(dir, "show", name).await
}

/// Succeeds also if no volume has the name, or can have it.
pub async fn remove(dir: &HostDir, name: &str) -> Result<(), Failure> {
    run_if_exists(dir, "remove", name).await.map(drop)
}

/// The claim of each volume that can be mounted.
pub async fn claims(dir: &HostDir) -> Result<BTreeMap<String, Option<Claim>>, Failure> {
    run(dir, &["kubernetes", "claim-records", "--json"]).await
}

/// Replaces or removes a volume's claim.
pub async fn set_claim(dir: &HostDir, volume: &str, claim: Option<&Claim>) -> Result<(), Failure> {
    let (name, details) = claim.map_or(("none", ""), |it| (it.name.as_str(), it.details.as_str()));
    let words = [
        "kubernetes",
        "set-claim",
        "--json",
        "--details",
        details,
        "--",
        volume,
        name,
    ];
    run::<IgnoredAny>(dir, &words).await.map(drop)
}

/// Keeps a volume's `.snapshots` open through the upgrade that restricts it.
pub async fn keep_snapshot_dir(dir: &HostDir, volume: &str) -> Result<(), Failure> {
    let words = ["kubernetes", "keep-snapshot-dir", "--json", "--", volume];
    run::<IgnoredAny>(dir, &words).await.map(drop)
}

async fn run_if_exists(
    dir: &HostDir,
    verb: &str,
    name: &str,
) -> Result<Option<VolumeInfo>, Failure> {
    // The commands would also accept the label of a removed volume.
    if check_name(name).is_err() {
        return Ok(None);
    }
    match change(
        dir,
        &["volume", verb, "--json", "--", name].map(String::from),
    )
    .await
    {
        Ok(volume) => Ok(Some(volume)),
        Err(failure) if failure.cause == Cause::NotFound => Ok(None),
        // The name is valid, so the host's secret or waypoints are not. The volume may well exist.
        Err(failure) if failure.cause == Cause::Usage => Err(Failure {
            cause: Cause::Unavailable,
            ..failure
        }),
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

pub(crate) async fn run<T: DeserializeOwned>(
    dir: &HostDir,
    arguments: &[&str],
) -> Result<T, Failure> {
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
        let text = String::from_utf8_lossy(&output.stderr);
        return Err(Failure {
            cause: Cause::Usage,
            why: command::first_error(&text).unwrap_or_else(|| text.trim().into()),
        });
    }
    let stdout = command::checked(output).map_err(unavailable)?;
    serde_json::from_slice(&stdout).map_err(|error| unavailable(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host_dir::{Entry, replace};
    use crate::settings::Settings;

    #[tokio::test]
    async fn a_misconfigured_host_does_not_report_a_volume_as_gone() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir::new(temporary.path());
        Settings::default().save(&dir).unwrap();
        let usage_error = b"#!/bin/sh\nexit 2\n";
        replace(&dir.path(Entry::Binary), usage_error, 0o755).unwrap();
        let failure = remove(&dir, "db").await.unwrap_err();
        assert_eq!(failure.cause, Cause::Unavailable);
        assert!(find(&dir, "db").await.is_err());
        assert!(remove(&dir, "db+removed-7").await.is_ok());
        assert!(find(&dir, "no name").await.unwrap().is_none());
    }

    #[test]
    fn only_a_known_origin_can_differ_from_a_source() {
        let differs = |json: &str| {
            let volume: VolumeInfo = serde_json::from_str(json).unwrap();
            [None, Some("db"), Some("db@monday"), Some("web")]
                .map(|source| volume.has_other_source(source))
        };
        assert_eq!(differs("{}"), [false; 4]);
        assert_eq!(differs(r#"{"origin": null}"#), [false; 4]);
        assert_eq!(
            differs(r#"{"origin": {"volume": null}}"#),
            [false, true, true, true]
        );
        assert_eq!(
            differs(r#"{"origin": {"volume": "db"}}"#),
            [true, false, false, true]
        );
    }
}

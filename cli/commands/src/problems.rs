//! The one list of a cluster's problems, which status, doctor, the console, the metrics and the webhook show.
//!
//! Each check reads the [`Facts`] and returns [`Finding`]s. A problem cannot be made without a fix.

pub(crate) mod code;
pub(crate) mod health;
mod hosts;
mod network;
pub(crate) mod setup;
#[cfg(test)]
mod tests;
mod volumes;

use std::fmt;

use polyfs_schema::escape::escaped;
use polyfs_schema::ids::NodeId;
use serde::{Serialize, Serializer};

use self::code::Check;
use crate::advice::{Advisor, Remedy, Site, is_runnable};
use crate::status::facts::Facts;

/// The results of all checks of the cluster, including those that passed.
pub(crate) fn examine(facts: &Facts) -> Vec<Finding> {
    let mut found = match &facts.error {
        Some(error) => vec![health::not_found(error, &facts.hosts.advisor)],
        None => [health::check, network::links, volumes::check, setup::check]
            .into_iter()
            .flat_map(|check| check(facts))
            .collect(),
    };
    found.extend(network::waypoints(facts));
    found.extend(hosts::check(&facts.hosts));
    found
}

/// The problems, errors first.
pub(crate) fn list(facts: &Facts) -> Vec<Problem> {
    let found = examine(facts).into_iter();
    let mut all = Vec::from_iter(found.filter_map(|it| it.problem(&facts.hosts.advisor)));
    all.sort_by_key(|it| std::cmp::Reverse(it.severity));
    all
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    Skipped,
    Ok,
    Warning,
    Error,
}

impl Severity {
    pub(crate) const fn name(self) -> &'static str {
        ["skipped", "ok", "warning", "error"][self as usize]
    }
}

/// What a problem concerns; by default, the cluster. With the code, it identifies the problem while its text changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subject {
    pub(crate) node: Option<NodeId>,
    pub(crate) volume: Option<String>,
    pub(crate) host: Option<String>,
    /// An address, path, target, zone or option.
    detail: Option<String>,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::from_iter(self.node.map(|it| format!("node {it}")));
        parts.extend(self.volume.iter().map(|it| format!("volume {it}")));
        parts.extend(self.host.iter().map(|it| format!("host {it}")));
        parts.extend(self.detail.clone());
        match parts.is_empty() {
            true => f.write_str("cluster"),
            false => f.write_str(&parts.join(", ")),
        }
    }
}

impl Serialize for Subject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The result of a check.
#[derive(Debug)]
pub(crate) struct Finding {
    pub(crate) check: Check,
    pub(crate) severity: Severity,
    pub(crate) message: String,
    /// The code and the remedy, unless the check passed or was skipped.
    fault: Option<(&'static str, Remedy)>,
    subject: Subject,
    /// The host that the remedy acts on, if it concerns one.
    site: Option<Site>,
    released: Option<String>,
    is_past: bool,
}

impl Finding {
    pub(crate) fn on(mut self, site: Option<Site>) -> Self {
        self.site = site;
        self
    }

    fn node(mut self, node: impl Into<Option<NodeId>>) -> Self {
        self.subject.node = node.into();
        self
    }

    fn volume(mut self, name: &str) -> Self {
        self.subject.volume = Some(name.into());
        self
    }

    fn host(mut self, name: &str) -> Self {
        self.subject.host = Some(name.into());
        self
    }

    fn detail(mut self, text: &str) -> Self {
        self.subject.detail = Some(text.into());
        self
    }

    fn released_as(mut self, text: String) -> Self {
        self.released = Some(text);
        self
    }

    pub(crate) fn problem(&self, advisor: &Advisor) -> Option<Problem> {
        let (code, remedy) = self.fault.as_ref()?;
        let (fix, command) = advisor.fix(remedy, self.site.as_ref());
        Some(Problem {
            check: self.check,
            code,
            severity: self.severity,
            subject: self.subject.clone(),
            message: advisor.complete_quoted(&self.message),
            released: self.released.as_ref().unwrap_or(&self.message).clone(),
            is_past: self.is_past,
            runnable: is_runnable(&command),
            fix,
            command,
        })
    }
}

/// A problem with the fix for its installation. Field names are JSON keys.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Problem {
    pub(crate) check: Check,
    pub(crate) code: &'static str,
    pub(crate) severity: Severity,
    pub(crate) subject: Subject,
    pub(crate) message: String,
    /// Its text in `warnings` of `polyfs status --json`, which is the same in every release.
    #[serde(skip)]
    pub(crate) released: String,
    /// Whether it is an event of over an hour ago. It ends for the webhook, so that the next one is posted.
    #[serde(skip)]
    pub(crate) is_past: bool,
    pub(crate) fix: String,
    pub(crate) command: String,
    /// Whether the command has no placeholder.
    runnable: bool,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [message, fix, command] = [&self.message, &self.fix, &self.command].map(escaped);
        let severity = self.severity.name();
        write!(f, "{severity}: {message}\n  {fix}\n  $ {command}")
    }
}

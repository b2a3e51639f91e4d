//! The result of a check. A problem cannot be made without a fix.

use polyfs_schema::escape::escaped;
use polyfs_schema::escape::quoted;
use polyfs_schema::host::Installation;
use polyfs_schema::ids::NodeId;
use serde_json::{Value, json};

use crate::advice::{Advisor, Remedy};

/// Advice, and a shell command with placeholders in capitals, for every installation.
pub(super) type Fix<'a> = (&'a str, &'a str);

/// In the order of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Check {
    Kernel,
    Fuse,
    Mounts,
    Filesystem,
    SyncLatency,
    Reachability,
    RoundTrip,
    ClockSkew,
    Zones,
    Versions,
    Plaintext,
    Hosts,
    Health,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    Skipped,
    Ok,
    Warning,
    Error,
}

#[derive(Debug)]
pub(crate) struct Finding {
    pub(super) check: Check,
    /// The stable name of a problem; `None` if the check passed or was skipped.
    pub(super) code: Option<&'static str>,
    pub(crate) severity: Severity,
    pub(super) message: String,
    pub(super) remedy: Option<Remedy>,
    /// The installation that the remedy acts on, if it concerns one host.
    pub(super) site: Option<Installation>,
}

impl Check {
    const fn name(self) -> &'static str {
        match self {
            Self::Kernel => "kernel",
            Self::Fuse => "fuse",
            Self::Mounts => "mounts",
            Self::Filesystem => "filesystem",
            Self::SyncLatency => "sync-latency",
            Self::Reachability => "reachability",
            Self::RoundTrip => "round-trip",
            Self::ClockSkew => "clock-skew",
            Self::Zones => "zones",
            Self::Versions => "versions",
            Self::Plaintext => "plaintext",
            Self::Hosts => "hosts",
            Self::Health => "health",
        }
    }

    fn finding(self, severity: Severity, message: &str) -> Finding {
        Finding {
            check: self,
            code: None,
            severity,
            message: message.into(),
            remedy: None,
            site: None,
        }
    }

    pub(super) fn ok(self, message: &str) -> Finding {
        self.finding(Severity::Ok, message)
    }

    pub(super) fn skipped(self, message: &str) -> Finding {
        self.finding(Severity::Skipped, message)
    }

    /// Records a pass, unless this check has found something.
    pub(super) fn conclude(self, found: &mut Vec<Finding>, message: &str) {
        if found.iter().all(|it| it.check != self) {
            found.push(self.ok(message));
        }
    }
}

impl Severity {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Skipped => "skipped",
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

impl Finding {
    pub(super) fn on(mut self, site: Option<&Installation>) -> Self {
        self.site = site.cloned();
        self
    }

    fn fix(&self, advisor: &Advisor) -> Option<(String, String)> {
        Some(advisor.fix(self.remedy.as_ref()?, self.site.as_ref()))
    }

    pub(crate) fn to_json(&self, advisor: &Advisor) -> Value {
        let (fix, command) = self.fix(advisor).unzip();
        json!({
            "check": self.check.name(),
            "code": self.code,
            "severity": self.severity.name(),
            "message": self.message,
            "fix": fix,
            "command": command,
        })
    }

    pub(super) fn to_text(&self, advisor: &Advisor) -> String {
        let (severity, check) = (self.severity.name(), self.check.name());
        let mut text = format!("{severity:<8} {check:<13} {}\n", escaped(&self.message));
        if let Some((advice, command)) = &self.fix(advisor) {
            text += &format!(
                "{:>22} {}\n{:>22} {}\n",
                "fix:",
                escaped(advice),
                "$",
                escaped(command)
            );
        }
        text
    }
}

pub(super) fn list(nodes: &[NodeId]) -> String {
    let names: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    names.join(", ")
}

/// `text` if it is safe to paste into a shell, else the placeholder.
pub(super) fn shell_word<'a>(text: &'a str, placeholder: &'a str) -> &'a str {
    match quoted(text) == text && !text.starts_with('-') {
        true => text,
        false => placeholder,
    }
}

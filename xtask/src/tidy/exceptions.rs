//! `xtask/tidy-exceptions.toml`: what breaks a rule of size, known and with a reason.
//!
//! A ratchet: an entry states the size that is tolerated; growth past it is a finding, and so is an entry that nothing
//! needs any more.

use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::Finding;

/// Where the list lies.
const FILE: &str = "xtask/tidy-exceptions.toml";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    #[serde(default)]
    cycle: Vec<Cycle>,
}

/// A folder whose largest import cycle has more modules than the rule allows.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Cycle {
    folder: String,
    modules: usize,
    reason: String,
    #[serde(skip)]
    used: bool,
}

/// The list, and which of it was needed.
pub(super) struct Exceptions(List);

impl Exceptions {
    /// Reads the list; no file is an empty one.
    pub(super) fn load(root: &Path) -> Result<Self> {
        let path = root.join(FILE);
        if !path.exists() {
            return Self::parse("");
        }
        Self::parse(&std::fs::read_to_string(path).context(FILE)?)
    }

    /// Reads it from its text.
    pub(super) fn parse(text: &str) -> Result<Self> {
        Ok(Self(toml::from_str(text).context(FILE)?))
    }

    /// How many modules an import cycle in that folder may have, if it is listed.
    pub(super) fn cycle(&mut self, folder: &str) -> Option<usize> {
        let entry = self
            .0
            .cycle
            .iter_mut()
            .find(|entry| entry.folder == folder)?;
        entry.used = true;
        Some(entry.modules)
    }

    /// Entries that nothing needed, and those without a reason.
    pub(super) fn report_unused(&self, findings: &mut Vec<Finding>) {
        for cycle in &self.0.cycle {
            let advice = if !cycle.used {
                "is no longer too long, or gone: delete its exception"
            } else if cycle.reason.trim().is_empty() {
                "needs a reason for its exception"
            } else {
                continue;
            };
            findings.push(Finding {
                file: FILE.to_owned(),
                line: 1,
                text: format!("the cycle in {} {advice}", cycle.folder),
            });
        }
    }
}

//! The environment that a test receives, and the measurement that it returns.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};

use polyfs_processes as process;

/// The paths that a test uses.
pub(crate) struct Context {
    /// The repository's root.
    pub(crate) root: PathBuf,
    /// Where cargo builds.
    pub(crate) target: PathBuf,
    /// The release build of polyfs.
    pub(crate) binary: PathBuf,
    /// The previous release, for the upgrade test.
    pub(crate) old_binary: Option<PathBuf>,
    /// The test's empty work directory. It is on a real disk, and accessible to all users.
    pub(crate) scratch: PathBuf,
}

impl Context {
    /// A directory below the work directory, created if necessary.
    pub(crate) fn directory(&self, name: &str) -> Result<PathBuf> {
        let path = self.scratch.join(name);
        std::fs::create_dir_all(&path)?;
        Ok(path)
    }

    /// The path of a file in `scripts/`.
    pub(crate) fn script(&self, file: &str) -> PathBuf {
        self.root.join("harness/acceptance/scripts").join(file)
    }

    /// The command that runs a Python file of `scripts/` in the work directory.
    pub(crate) fn python(&self, file: &str) -> Command {
        let mut command = process::command("python3");
        command.arg("-B").arg(self.script(file));
        command.current_dir(&self.scratch);
        command
    }

    /// Runs a Python file of `scripts/` that must succeed, and returns its output.
    pub(crate) fn run_python<S: AsRef<std::ffi::OsStr>>(
        &self,
        file: &str,
        arguments: &[S],
        limit: Duration,
    ) -> Result<String> {
        process::check(file, self.python(file).args(arguments), limit)
    }

    /// Runs a bash script that must succeed, and returns its output.
    pub(crate) fn bash<S: AsRef<std::ffi::OsStr>>(
        &self,
        name: &str,
        script: &str,
        arguments: &[S],
        limit: Duration,
    ) -> Result<String> {
        let mut command = process::bash(script, arguments);
        command.current_dir(&self.scratch);
        process::check(name, &mut command, limit)
    }

    /// Everything below a directory that a copy must keep: names, kinds, modes, owners, times, link targets, and the
    /// checksum of each file's content. One line each, sorted.
    pub(crate) fn listing(&self, tree: &Path, limit: Duration) -> Result<String> {
        let script = r#"export LC_ALL=C; cd "$1"
            find . -type f -print0 | sort -z | xargs -0 -r sha256sum
            find . -type f -printf '%p f %m %U %G %T@ %s %n\n' -o -type d -printf '%p d %m %U %G %T@\n' \
                -o -printf '%p %y %m %U %G %T@ %l\n' | sort"#;
        self.bash("listing", script, &[tree], limit)
    }

    /// Fails, showing the first differences, unless both trees are equal (see [`Self::listing`]).
    pub(crate) fn compare(&self, one: &Path, two: &Path, limit: Duration) -> Result<usize> {
        let (first, second) = (self.listing(one, limit)?, self.listing(two, limit)?);
        let only = |a: &str, b: &str| -> Vec<String> {
            let lines: std::collections::BTreeSet<&str> = b.lines().collect();
            let missing = a.lines().filter(|line| !lines.contains(line));
            missing.take(5).map(str::to_owned).collect()
        };
        if first != second {
            bail!(
                "the trees differ; only in {}: {:#?}; only in {}: {:#?}",
                one.display(),
                only(&first, &second),
                two.display(),
                only(&second, &first)
            );
        }
        Ok(first.lines().count())
    }
}

/// The main figure of a passed test.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Measurement {
    /// The value, its unit and any remarks.
    pub(crate) text: String,
    /// In `unit`.
    pub(crate) value: f64,
    /// `s`, `files`, ...
    pub(crate) unit: String,
}

impl Measurement {
    /// A number with its unit, and optional remarks.
    pub(crate) fn new(value: f64, unit: &str, more: &str) -> Self {
        let number = if value.fract() == 0.0 {
            format!("{value:.0}")
        } else {
            format!("{value:.2}")
        };
        let text = if more.is_empty() {
            format!("{number} {unit}")
        } else {
            format!("{number} {unit}, {more}")
        };
        Self {
            text,
            value,
            unit: unit.to_owned(),
        }
    }

    /// A count of things.
    pub(crate) fn count(value: usize, unit: &str, more: &str) -> Self {
        let value = u32::try_from(value).unwrap_or(u32::MAX);
        Self::new(f64::from(value), unit, more)
    }

    /// A time that must not exceed `limit`.
    pub(crate) fn within(took: Duration, limit: Duration, more: &str) -> Result<Self> {
        ensure!(
            took <= limit,
            "took {:.2} s, at most {:.2} s",
            took.as_secs_f64(),
            limit.as_secs_f64()
        );
        Ok(Self::new(took.as_secs_f64(), "s", more))
    }
}

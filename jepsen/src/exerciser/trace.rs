//! The log of a round. All processes append to it when a call begins and when it returns.

use std::fmt::{Arguments, Debug};
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result};

pub(super) const FILE_NAME: &str = "trace";
/// Precedes `RULE: DETAIL` in a line.
pub(super) const FAILURE_MARK: &str = " VIOLATION ";

pub(super) struct Trace {
    file: File,
    process: String,
}

impl Trace {
    pub(super) fn open(home: &Path, process: String) -> Result<Self> {
        let file = File::options()
            .append(true)
            .create(true)
            .open(home.join(FILE_NAME))?;
        Ok(Self { file, process })
    }

    /// The trace of a second thread of this process.
    pub(super) fn for_thread(&self) -> io::Result<Self> {
        Ok(Self {
            file: self.file.try_clone()?,
            process: format!("{}-thread", self.process),
        })
    }

    /// Lines start with the minutes and seconds of UTC, to match them with the mounts' logs.
    pub(super) fn note(&self, text: Arguments<'_>) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let (minutes, seconds, micros) = (
            now.as_secs() / 60 % 60,
            now.as_secs() % 60,
            now.subsec_micros(),
        );
        let line = format!(
            "{minutes:02}:{seconds:02}.{micros:06} {} {text}\n",
            self.process
        );
        (&self.file)
            .write_all(line.as_bytes())
            .expect("the trace is writable");
    }

    pub(super) fn failure(&self, text: Arguments<'_>) {
        self.note(format_args!("{FAILURE_MARK}{text}"));
    }

    pub(super) fn call<T: Debug, E: Into<io::Error>>(
        &self,
        name: Arguments<'_>,
        call: impl FnOnce() -> Result<T, E>,
    ) -> Result<T> {
        self.note(name);
        let result = call().map_err(Into::into);
        match &result {
            Ok(value) => self.note(format_args!("  = {value:?}")),
            Err(error) => self.note(format_args!("  = {error}")),
        }
        result.with_context(|| name.to_string())
    }
}

//! The state file: a header, then one line of JSON for each [`Record`].
//!
//! Each record is appended and synced before the next, so a kill or a power cut can damage only the last line.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::sync::LazyLock;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use super::progress::{Progress, Record};

const HEADER: &[u8] = b"{\"polyfs_nightly\":1}\n";

#[derive(Serialize, Deserialize)]
struct Line {
    part: String,
    record: Record,
}

/// The progress of every part of a run.
#[derive(Default)]
pub(super) struct State {
    /// Locked, and open for appending. `None` if the state is only read.
    file: Option<File>,
    parts: BTreeMap<String, Progress>,
}

impl State {
    /// Opens or creates the file for a run. Fails if another run has it open.
    pub(super) fn open(path: &Path) -> Result<Self> {
        let path = std::path::absolute(path)?;
        let directory = path.parent().context("it is not a file")?;
        std::fs::create_dir_all(directory)?;
        let mut options = File::options();
        let mut file = options.read(true).append(true).create(true).open(&path)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => {
                bail!("another run is using it; wait for that run, or pass another --state")
            }
            other => other?,
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let (mut state, valid) = Self::parse(&bytes)?;
        file.set_len(u64::try_from(valid)?)?;
        if valid == 0 {
            file.write_all(HEADER)?;
        }
        file.sync_all()?;
        File::open(directory)?.sync_all()?;
        state.file = Some(file);
        Ok(state)
    }

    /// Reads the file, which a run may be writing.
    pub(super) fn read(path: &Path) -> Result<Self> {
        Ok(Self::parse(&std::fs::read(path)?)?.0)
    }

    /// Also returns the length of the intact lines.
    fn parse(bytes: &[u8]) -> Result<(Self, usize)> {
        let mut state = Self::default();
        let Some(records) = bytes.strip_prefix(HEADER) else {
            let mut pairs = bytes.iter().zip(HEADER);
            let is_torn = pairs.all(|(found, wanted)| found == wanted || *found == 0);
            ensure!(
                is_torn && bytes.len() <= HEADER.len(),
                "it has other content; pass another --state"
            );
            return Ok((state, 0));
        };
        let mut valid = HEADER.len();
        for (index, text) in records.split_inclusive(|byte| *byte == b'\n').enumerate() {
            match serde_json::from_slice::<Line>(text) {
                Ok(line) if text.ends_with(b"\n") => state.apply(line),
                Err(error) if valid + text.len() < bytes.len() => {
                    bail!("line {} is damaged ({error}); delete that line", index + 2)
                }
                Ok(_) | Err(_) => break,
            }
            valid += text.len();
        }
        Ok((state, valid))
    }

    fn apply(&mut self, Line { part, record }: Line) {
        self.parts.entry(part).or_default().apply(record);
    }

    /// Makes a record durable, and applies it.
    pub(super) fn append(&mut self, part: &str, mut record: Record) -> Result<()> {
        if let Record::Attempt(attempt) = &mut record {
            self.part(part).drop_known_marks(attempt);
        }
        let part = part.to_owned();
        let line = Line { part, record };
        let mut bytes = serde_json::to_vec(&line)?;
        bytes.push(b'\n');
        // After a failed write the file is closed, so that a partial line stays the last one.
        let mut file = self.file.take().context("the state file is closed")?;
        let written = file.write_all(&bytes).and_then(|()| file.sync_data());
        written.context("cannot write the state file")?;
        self.file = Some(file);
        self.apply(line);
        Ok(())
    }

    pub(super) fn part(&self, name: &str) -> &Progress {
        static NOT_STARTED: LazyLock<Progress> = LazyLock::new(Progress::default);
        self.parts.get(name).unwrap_or(&NOT_STARTED)
    }
}

impl Drop for State {
    /// Closing is not enough: a child process shares the lock until it has called exec.
    fn drop(&mut self) {
        let _released_at_exit = self.file.as_ref().map(File::unlock);
    }
}

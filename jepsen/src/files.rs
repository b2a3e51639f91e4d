//! What a run leaves behind: its history, for us and for other people's checkers.
//!
//! Owns the formats, which docs/development/jepsen.md describes: one JSON object a line, and Jepsen's own EDN operations.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead as _, BufReader, BufWriter, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use polyfs_model::history::{Event, History, Kind};
use polyfs_schema::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Reply};
use serde::{Deserialize, Serialize};

use crate::log::{Noted, Timing};
use crate::run::Outcome;

/// Beside history.jsonl, if mounts of a deferred volume were killed.
const LOSSES: &str = "losses.json";

/// A line of history.jsonl.
#[derive(Serialize, Deserialize)]
struct Line {
    event: Event,
    timing: Timing,
}

/// Writes history.jsonl, faults.json and history.edn.
pub(crate) fn write(home: &Path, outcome: &Outcome) -> Result<()> {
    let noted = &outcome.noted;
    let mut lines = BufWriter::new(File::create(home.join("history.jsonl"))?);
    for (event, timing) in noted.history.events().iter().zip(&noted.timings) {
        serde_json::to_writer(
            &mut lines,
            &Line {
                event: event.clone(),
                timing: *timing,
            },
        )?;
        writeln!(lines)?;
    }
    lines.flush()?;
    let losses = noted.history.tail_losses();
    if !losses.is_empty() {
        std::fs::write(home.join(LOSSES), serde_json::to_vec_pretty(losses)?)?;
    }
    std::fs::write(
        home.join("faults.json"),
        serde_json::to_vec_pretty(&noted.faults)?,
    )?;
    std::fs::write(home.join("history.edn"), edn(noted))?;
    Ok(())
}

/// The history that a run has written, and the root directory of its volume: what the first calls look into.
pub(crate) fn read(path: &Path) -> Result<(History, Ino)> {
    let file = File::open(path).with_context(|| path.display().to_string())?;
    let mut events = Vec::new();
    for (number, line) in BufReader::new(file).lines().enumerate() {
        let place = || format!("{}, line {}", path.display(), number + 1);
        let line: Line = serde_json::from_str(&line.with_context(place)?).with_context(place)?;
        ensure!(
            is_possible(&line.event),
            "line {}: no run makes such a call",
            number + 1
        );
        events.push(line.event);
    }
    ensure!(!events.is_empty(), "{} has no calls", path.display());
    let root = events.iter().find_map(|event| match &event.call {
        Call::Lookup { dir, .. } | Call::Make { dir, .. } | Call::Create { dir, .. } => Some(*dir),
        _ => None,
    });
    let losses = match std::fs::read(path.with_file_name(LOSSES)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        bytes => serde_json::from_slice(&bytes.context(LOSSES)?).context(LOSSES)?,
    };
    Ok((
        History::of(events).with_tail_losses(losses),
        root.context("nothing was done in the root directory")?,
    ))
}

/// The reference filesystem takes for granted what a kernel would let through.
fn is_possible(event: &Event) -> bool {
    let is_in_range = match event.call {
        Call::Read { offset, size, .. } => {
            offset <= FILE_BYTES_MAX && u64::from(size) <= CHUNK_BYTES
        }
        Call::Write { offset: at, .. } | Call::SetAttr { size: at, .. } => {
            at <= Some(FILE_BYTES_MAX)
        }
        Call::Allocate { offset, len, .. } => offset.max(len) <= FILE_BYTES_MAX,
        _ => true,
    };
    let is_of_its_kind = matches!(
        (event.kind, &event.call),
        (Kind::Call | Kind::Named, _) | (Kind::Lost, Call::Sync { .. })
    );
    let ends_later = event
        .ended
        .as_ref()
        .is_none_or(|(at, _)| event.invoked < *at);
    is_in_range && is_of_its_kind && ends_later
}

/// Two operations for each call: its invocation, and how it ended (`:ok`, `:fail`, or `:info` when nobody knows).
/// After an `:info` a client goes on as another process, as Jepsen's do.
fn edn(noted: &Noted) -> String {
    let mut operations = Vec::new();
    let clients = noted.timings.iter().map(|timing| timing.client + 1);
    let mut processes: Vec<usize> = (0..clients.max().unwrap_or(0)).collect();
    let events = noted.history.events().iter().zip(&noted.timings);
    for (event, timing) in events.filter(|(_, timing)| timing.invoked > 0) {
        let (f, asked, answered) = told(event);
        let process = processes[timing.client];
        operations.push((timing.invoked, process, "invoke", f, asked));
        let how = match &event.ended {
            Some((_, Ok(_))) => "ok",
            Some((_, Err(_))) => "fail",
            None => {
                processes[timing.client] += processes.len();
                "info"
            }
        };
        operations.extend(timing.returned.map(|at| (at, process, how, f, answered)));
    }
    operations.sort_by_key(|(time, ..)| *time);
    let mut text = String::new();
    for (index, (time, process, how, f, value)) in operations.iter().enumerate() {
        let _written = writeln!(
            text,
            "{{:index {index} :time {time} :type :{how} :process {process} :f :{f} :value {value}}}"
        );
    }
    text
}

/// A number where eight bytes make one, else hexadecimal text: other checkers compare values.
fn value(bytes: &[u8]) -> String {
    match <[u8; 8]>::try_from(bytes) {
        Ok(number) => u64::from_le_bytes(number).to_string(),
        Err(_) => format!(
            "{:?}",
            bytes
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
        ),
    }
}

fn text(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}

/// A call as Jepsen names it: function, value when invoked, value when ended.
pub(crate) fn told(event: &Event) -> (&'static str, String, String) {
    let reply = match &event.ended {
        Some((_, Ok(reply))) => Some(reply),
        _ => None,
    };
    let same = |f, value: String| (f, value.clone(), value);
    match &event.call {
        Call::Read { ino, offset, .. } => {
            let read = match reply {
                Some(Reply::Data(bytes)) => value(bytes),
                _ => "nil".into(),
            };
            (
                "read",
                format!("[{} {offset} nil]", ino.0),
                format!("[{} {offset} {read}]", ino.0),
            )
        }
        Call::Write {
            ino, offset, data, ..
        } => {
            let offset = offset.map_or(":end".into(), |offset| offset.to_string());
            same("write", format!("[{} {offset} {}]", ino.0, value(data)))
        }
        Call::Lookup { dir, name } => {
            let found = match reply {
                Some(Reply::Attr(attr)) => attr.ino.0.to_string(),
                _ => "nil".into(),
            };
            let name = text(name);
            (
                "lookup",
                format!("[{} {name} nil]", dir.0),
                format!("[{} {name} {found}]", dir.0),
            )
        }
        Call::Create { dir, name, .. } => same("create", format!("[{} {}]", dir.0, text(name))),
        Call::Make { dir, name, .. } => same("make", format!("[{} {}]", dir.0, text(name))),
        Call::Unlink { dir, name } => same("unlink", format!("[{} {}]", dir.0, text(name))),
        Call::RemoveDir { dir, name, .. } => same("rmdir", format!("[{} {}]", dir.0, text(name))),
        Call::Rename {
            dir,
            name,
            to_dir,
            to_name,
            ..
        } => same(
            "rename",
            format!("[{} {} {} {}]", dir.0, text(name), to_dir.0, text(to_name)),
        ),
        Call::ReadDir { ino, .. } => {
            let names = match reply {
                Some(Reply::Entries(entries)) => {
                    entries.iter().map(|entry| text(&entry.name)).collect()
                }
                _ => Vec::new(),
            };
            (
                "list",
                format!("[{} nil]", ino.0),
                format!("[{} #{{{}}}]", ino.0, names.join(" ")),
            )
        }
        Call::SetAttr {
            ino,
            size: Some(size),
            ..
        } => same("truncate", format!("[{} {size}]", ino.0)),
        Call::Sync { ino, .. } => same("fsync", ino.0.to_string()),
        Call::SetLock { ino, .. } => same("lock", ino.0.to_string()),
        Call::Unlock { ino, .. } => same("unlock", ino.0.to_string()),
        Call::GetAttr { ino } => {
            let size = match reply {
                Some(Reply::Attr(attr)) => attr.size.to_string(),
                _ => "nil".into(),
            };
            (
                "stat",
                format!("[{} nil]", ino.0),
                format!("[{} {size}]", ino.0),
            )
        }
        Call::Open { ino, .. } => same("open", ino.0.to_string()),
        Call::Release { ino, .. } => same("close", ino.0.to_string()),
        _ => same("other", "nil".into()),
    }
}

#[cfg(test)]
mod tests {
    use polyfs_model::history::ClientId;

    use super::*;

    #[test]
    fn after_an_unknown_end_a_client_is_another_process() {
        let mut noted = Noted::default();
        for invoked in [1, 3] {
            noted.history.invoke(ClientId(1), Call::StatFs);
            noted.timings.push(Timing {
                invoked,
                returned: Some(invoked + 1),
                ..Timing::default()
            });
        }
        let text = edn(&noted);
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            lines[1].contains(":time 2 :type :info :process 0"),
            "{text}"
        );
        assert!(
            lines[2].contains(":time 3 :type :invoke :process 1"),
            "{text}"
        );
    }
}

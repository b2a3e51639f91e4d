//! The messages of a trace, and the text form of a call.
//!
//! The reader sends its threshold in microseconds, as eight little-endian bytes. The mount sends one JSON message per
//! line. The two may be of different releases, so codes are strings, and new fields must be optional.

use std::fmt::{self, Write as _};
use std::io::{self, BufRead, Read as _};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use polyfs_client::diagnosis::Wait;
use polyfs_schema::escape::{escaped, needs_escape};
use serde::{Deserialize, Serialize};

/// Holds two of the longest paths, with every byte escaped.
const LINE_BYTES_MAX: u64 = 2 << 20;

/// A message from the mount to a reader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Every call that ends from now on is reported or counted.
    Accepted,
    /// The reader is neither root nor the mount's owner.
    Denied,
    /// The mount has too many readers.
    Busy,
    /// A call has ended, or has been running for long.
    Call(Box<CallRecord>),
    /// This many calls were omitted, because the reader was too slow.
    Dropped(u64),
}

impl Message {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut line = serde_json::to_vec(self).expect("a message has only text and numbers");
        line.push(b'\n');
        line
    }

    /// Returns `None` at the end of the stream, which a killed mount may leave in the middle of a line.
    pub(super) fn read(stream: &mut dyn BufRead) -> io::Result<Option<Self>> {
        let mut line = Vec::new();
        let mut limited = stream.take(LINE_BYTES_MAX);
        limited.read_until(b'\n', &mut line)?;
        if !line.ends_with(b"\n") && limited.limit() > 0 {
            return Ok(None);
        }
        let message = serde_json::from_slice(&line).map(Some);
        message.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

/// One call. Its fields are those of `polyfs trace --json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallRecord {
    /// When it was reported, in microseconds since 1970.
    pub time_us: i64,
    /// The caller, in the mount's PID namespace. 0 for the kernel, and for a process outside that namespace.
    pub pid: u32,
    /// The name of the calling thread.
    pub process: Option<String>,
    /// The call's name, such as `lookup`.
    pub operation: String,
    /// The last known path in the volume.
    pub path: Option<String>,
    /// The exact path, if it is not UTF-8.
    pub path_base64: Option<String>,
    /// The new path of a rename or link.
    pub to: Option<String>,
    /// The exact new path, if it is not UTF-8.
    pub to_base64: Option<String>,
    /// In decimal. As a number, it would lose precision in many parsers.
    pub inode: Option<String>,
    /// The position in the file, or the size after a truncation.
    pub offset: Option<u64>,
    /// The bytes read or written.
    pub bytes: Option<u64>,
    /// `ok`, or the name of an errno. `None` while the call is running.
    pub result: Option<String>,
    /// The time so far, in microseconds.
    pub duration_us: u64,
    /// What a running call waits for, or what a finished one waited for longest.
    pub wait: Option<WaitRecord>,
    /// The code of an EIO's cause.
    pub cause: Option<String>,
    /// That cause in words.
    pub message: Option<String>,
}

/// A [`Wait`], by its codes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitRecord {
    /// See [`Wait::resource`].
    pub resource: String,
    /// See [`Wait::state`].
    pub state: Option<String>,
    /// See [`Wait::region`].
    pub region: Option<u64>,
    /// See [`Wait::node`].
    pub node: Option<u64>,
}

impl From<Wait> for WaitRecord {
    fn from(wait: Wait) -> Self {
        Self {
            resource: wait.resource.code().into(),
            state: wait.state.map(|it| it.code().into()),
            region: wait.region.map(|it| it.0),
            node: wait.node.map(|it| it.0),
        }
    }
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// A path as text, and in Base64 if that text is not exact.
pub(super) fn path_fields(path: &[u8]) -> (Option<String>, Option<String>) {
    let exact = str::from_utf8(path).is_err().then(|| STANDARD.encode(path));
    (Some(String::from_utf8_lossy(path).into_owned()), exact)
}

/// Quotes a path, so that it cannot pass for the fields that follow it.
fn quoted(text: &str, base64: Option<&str>) -> String {
    let exact = base64.and_then(|it| STANDARD.decode(it).ok());
    let mut bytes = Vec::new();
    for &byte in exact.as_deref().unwrap_or(text.as_bytes()) {
        if matches!(byte, b'"' | b'\\') {
            bytes.push(b'\\');
        }
        bytes.push(byte);
    }
    format!("\"{}\"", escaped(&bytes))
}

/// One line without control characters, and without the time.
impl fmt::Display for CallRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let process = self.process.as_deref().unwrap_or("-");
        let mut line = format!("{process}[{}] {}", self.pid, self.operation);
        for (path, exact) in [(&self.path, &self.path_base64), (&self.to, &self.to_base64)] {
            if let Some(path) = path {
                write!(line, " {}", quoted(path, exact.as_deref()))?;
            }
        }
        for (name, value) in [("offset", self.offset), ("bytes", self.bytes)] {
            if let Some(value) = value {
                write!(line, " {name}={value}")?;
            }
        }

        let result = self.result.as_deref().unwrap_or("running");
        write!(
            line,
            " {result} {:.1?}",
            Duration::from_micros(self.duration_us)
        )?;
        if let Some(wait) = &self.wait {
            write!(line, " wait={}", wait.resource)?;
            for (prefix, id) in [("region=g", wait.region), ("node=n", wait.node)] {
                if let Some(id) = id {
                    write!(line, " {prefix}{id}")?;
                }
            }
            if let Some(state) = &wait.state {
                write!(line, " state={state}")?;
            }
        }
        if let Some(message) = &self.message {
            write!(line, ": {message}")?;
        }
        write!(f, "{}", escaped(&line))
    }
}

/// The fuzz target. Root may trace a mount that another user controls.
pub fn exercise_decoders(mut input: &[u8]) {
    while let Ok(Some(message)) = Message::read(&mut input) {
        if let Message::Call(call) = &message {
            assert!(!call.to_string().contains(needs_escape));
        }
        let again = Message::read(&mut &message.encode()[..]);
        assert_eq!(again.ok().flatten(), Some(message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_on_one_line_and_keep_their_bytes() {
        let (path, path_base64) = path_fields(b"a\n\\n\xff\" ok");
        let record = CallRecord {
            pid: 7,
            process: Some("\x1b[2J".into()),
            operation: "mkdir".into(),
            path,
            path_base64,
            duration_us: 1500,
            ..CallRecord::default()
        };
        assert_eq!(
            record.to_string(),
            r#"\x1b[2J[7] mkdir "a\n\\n\xff\" ok" running 1.5ms"#
        );
        let message = Message::Call(Box::new(record));
        let line = message.encode();
        assert_eq!(Message::read(&mut &line[..]).unwrap(), Some(message));
        assert_eq!(Message::read(&mut &line[..20]).unwrap(), None);
    }

    #[test]
    fn an_endless_line_is_refused() {
        let error = Message::read(&mut io::BufReader::new(io::repeat(b'x'))).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}

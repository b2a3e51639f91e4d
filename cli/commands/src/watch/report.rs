//! The text and JSON lines of `polyfs watch`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use polyfs_change_feed::{Event, EventKind, Rescan};
use polyfs_schema::attr::FileKind;
use polyfs_schema::escape::escaped;
use serde::Serialize;
use serde_json::json;

/// One line of output, and one run of the hook.
#[derive(Clone, Copy)]
pub(super) enum Report<'a> {
    Change(&'a Event),
    Gap(Rescan),
}

#[derive(Serialize)]
struct JsonLine {
    event: &'static str,
    path: String,
    /// Present if the path is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_base64: Option<String>,
    #[serde(rename = "type")]
    file_type: &'static str,
    #[serde(flatten)]
    details: Details,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Details {
    Gap {
        reason: &'static str,
    },
    Change {
        /// As a number, it would lose precision in many parsers.
        inode: String,
        time: Option<String>,
    },
}

impl<'a> Report<'a> {
    pub(super) const fn event(self) -> &'static str {
        let Self::Change(event) = self else {
            return "gap";
        };
        match event.kind {
            EventKind::Created => "created",
            EventKind::Removed => "removed",
            EventKind::Modified => "modified",
            EventKind::Attributes => "attributes",
        }
    }

    pub(super) fn path(self) -> &'a [u8] {
        match self {
            Self::Change(event) if !event.path.is_empty() => &event.path,
            _ => b".",
        }
    }

    pub(super) const fn file_type(self) -> &'static str {
        let Self::Change(event) = self else {
            return "directory";
        };
        match event.file_kind {
            FileKind::Regular => "file",
            FileKind::Directory => "directory",
            FileKind::Symlink => "symlink",
            _ => "other",
        }
    }

    pub(super) fn text(self) -> String {
        match self {
            Self::Gap(Rescan::Replaced) => {
                "gap: the volume was restored or replaced, or the cursor is another volume's; rescan it".into()
            }
            Self::Gap(_) => {
                "gap: the change log no longer reaches back to the cursor; rescan the volume".into()
            }
            Self::Change(_) => {
                let parts: Vec<_> = self
                    .path()
                    .split(|byte| *byte == b'\\')
                    .map(|it| escaped(it).to_string())
                    .collect();
                format!("{} {}", self.event(), parts.join(r"\\"))
            }
        }
    }

    pub(super) fn json(self) -> String {
        let path = self.path();
        let details = match self {
            Self::Gap(Rescan::Replaced) => Details::Gap { reason: "replaced" },
            Self::Gap(_) => Details::Gap { reason: "expired" },
            Self::Change(event) => {
                let time = jiff::Timestamp::new(event.time.seconds, event.time.nanos.cast_signed());
                Details::Change {
                    inode: event.ino.0.to_string(),
                    time: time.ok().map(|it| it.to_string()),
                }
            }
        };
        let line = JsonLine {
            event: self.event(),
            path: String::from_utf8_lossy(path).into_owned(),
            path_base64: str::from_utf8(path).is_err().then(|| STANDARD.encode(path)),
            file_type: self.file_type(),
            details,
        };
        json!(line).to_string()
    }
}

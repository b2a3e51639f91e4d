//! The text and JSON lines of `polyfs watch`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use polyfs_region::change_feed::{Event, EventKind, Rescan};
use polyfs_schema::attr::FileKind;
use polyfs_schema::escape::escaped;
use serde_json::json;

/// One line of output, and one run of the hook.
#[derive(Clone, Copy)]
pub(super) enum Report<'a> {
    Change(&'a Event),
    Gap(Rescan),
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
        let mut object = json!({"event": self.event(), "path": String::from_utf8_lossy(path), "type": self.file_type()});
        if str::from_utf8(path).is_err() {
            object["path_base64"] = STANDARD.encode(path).into();
        }
        match self {
            Self::Gap(Rescan::Replaced) => object["reason"] = "replaced".into(),
            Self::Gap(_) => object["reason"] = "expired".into(),
            Self::Change(event) => {
                // As a number, it would lose precision in many parsers.
                object["inode"] = event.ino.0.to_string().into();
                let time = jiff::Timestamp::new(event.time.seconds, event.time.nanos.cast_signed());
                object["time"] = time.ok().map(|it| it.to_string()).into();
            }
        }
        object.to_string()
    }
}

//! Formats calls and outcomes like shell commands, for failure reports.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::attr::{Attr, FileKind, Name};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, LockKind, Outcome, RenameMode, Reply};

use crate::history::Event;

/// Display names for inodes: the first name under which each appeared.
pub struct Names(BTreeMap<Ino, String>);

impl Names {
    /// The names in a history.
    #[must_use]
    pub fn of(root: Ino, events: &[Event]) -> Self {
        let mut names = BTreeMap::from([(root, String::new())]);
        let mut taken = BTreeSet::new();
        for event in events {
            let (Call::Create { name, .. } | Call::Make { name, .. } | Call::Lookup { name, .. }) =
                &event.call
            else {
                continue;
            };
            let found = match &event.ended {
                Some((_, Ok(Reply::Created(attr, _) | Reply::Attr(attr)))) => attr.ino,
                _ => continue,
            };
            names.entry(found).or_insert_with(|| {
                let mut called = text(name);
                // Another file had that name before.
                while !taken.insert(called.clone()) {
                    called.push('\'');
                }
                called
            });
        }
        Self(names)
    }

    fn get(&self, ino: Ino) -> String {
        match self.0.get(&ino).map(String::as_str) {
            Some("") => "/".into(),
            Some(name) => name.into(),
            None => format!("{ino:?}"),
        }
    }

    fn path(&self, dir: Ino, name: &Name) -> String {
        let dir = self.0.get(&dir).cloned();
        format!("{}/{}", dir.unwrap_or_else(|| "?".into()), text(name))
    }

    /// Replaces the inode numbers in a text with their names.
    #[must_use]
    pub fn put_into(&self, text: &str) -> String {
        let mut said = text.to_owned();
        for ino in self.0.keys().rev() {
            let number = format!("{ino:?}");
            let mut parts = said.split(&number);
            let mut named = parts.next().unwrap_or_default().to_owned();
            for part in parts {
                // This may be the prefix of another inode's number.
                if part.starts_with(|next: char| next.is_ascii_digit()) {
                    named += &number;
                } else {
                    named += &self.get(*ino);
                }
                named += part;
            }
            said = named;
        }
        said
    }

    /// A short description of a call.
    #[must_use]
    pub fn call(&self, call: &Call) -> String {
        let name = |ino: &Ino| self.get(*ino);
        match call {
            Call::Lookup { dir, name } => format!("lookup {}", self.path(*dir, name)),
            Call::GetAttr { ino } => format!("stat {}", name(ino)),
            Call::SetAttr {
                ino,
                size: Some(size),
                ..
            } => format!("truncate {} to {size}", name(ino)),
            Call::SetAttr { ino, set, .. } => {
                let mode = set.mode.map_or(String::new(), |mode| format!("{mode:o} "));
                format!("chmod {mode}{}", name(ino))
            }
            Call::Make { dir, name, new } => {
                let path = self.path(*dir, name);
                match new.kind {
                    FileKind::Directory => format!("mkdir {path}"),
                    FileKind::Symlink => format!("symlink {path}"),
                    kind => format!("make {kind:?} {path}"),
                }
            }
            Call::Unlink { dir, name } => format!("unlink {}", self.path(*dir, name)),
            Call::RemoveDir { dir, name, .. } => format!("rmdir {}", self.path(*dir, name)),
            Call::Rename {
                dir,
                name,
                to_dir,
                to_name,
                mode,
                ..
            } => {
                let (from, to) = (self.path(*dir, name), self.path(*to_dir, to_name));
                match mode {
                    RenameMode::Replace => format!("rename {from} to {to}"),
                    RenameMode::NoReplace => format!("rename {from} to {to}, if free"),
                    RenameMode::Whiteout { .. } => format!("rename {from} to {to}, with whiteout"),
                    RenameMode::Exchange => format!("exchange {from} and {to}"),
                }
            }
            Call::Link {
                ino,
                to_dir,
                to_name,
            } => format!("link {} as {}", name(ino), self.path(*to_dir, to_name)),
            Call::Open { ino, flags } => {
                let cut = if flags.truncate { ", cut" } else { "" };
                let how = if flags.write { "to write" } else { "to read" };
                format!("open {} {how}{cut}", name(ino))
            }
            Call::Create {
                dir, name, flags, ..
            } => {
                let only = if flags.exclusive { ", if free" } else { "" };
                format!("create {}{only}", self.path(*dir, name))
            }
            Call::Read {
                ino, offset, size, ..
            } => format!("read {size} at {offset} of {}", name(ino)),
            Call::Write {
                ino, offset, data, ..
            } => {
                let at = offset.map_or("the end".into(), |offset| offset.to_string());
                let (len, begin) = (data.len(), bytes(data));
                format!("write {len} at {at} of {}: {begin}", name(ino))
            }
            Call::Sync { ino, .. } => format!("fsync {}", name(ino)),
            Call::Release { ino, .. } => format!("close {}", name(ino)),
            Call::ReadDir { ino, .. } => format!("list {}", name(ino)),
            Call::SetLock { ino, lock, .. } => {
                let kind = match lock.kind {
                    LockKind::Shared => "shared",
                    LockKind::Exclusive => "exclusive",
                };
                format!(
                    "lock {}..={} of {}, {kind}",
                    lock.start,
                    lock.end,
                    name(ino)
                )
            }
            Call::Unlock {
                ino, start, end, ..
            } => format!("unlock {start}..={end} of {}", name(ino)),
            other => self.put_into(&short(&format!("{other:?}"))),
        }
    }

    /// A short description of an outcome, which may be unknown.
    #[must_use]
    pub fn outcome(&self, outcome: Option<&Outcome>) -> String {
        let Some(outcome) = outcome else {
            return "nobody knows".into();
        };
        match outcome {
            Err(error) => error.to_string(),
            Ok(Reply::Done) => "done".into(),
            Ok(Reply::Opened(_)) => "open".into(),
            Ok(Reply::Attr(attr) | Reply::Created(attr, _)) => self.attr(attr),
            Ok(Reply::Data(data)) if data.is_empty() => "0 bytes".into(),
            Ok(Reply::Data(data)) => format!("{} bytes: {}", data.len(), bytes(data)),
            Ok(Reply::Written(len)) => format!("{len} written"),
            Ok(Reply::Entries(entries)) => {
                let names = entries.iter().map(|entry| text(&entry.name));
                let names: Vec<String> = names.filter(|name| !name.starts_with('.')).collect();
                format!("{} names: {}", names.len(), names.join(" "))
            }
            Ok(other) => self.put_into(&short(&format!("{other:?}"))),
        }
    }

    fn attr(&self, attr: &Attr) -> String {
        let (name, kind, links) = (self.get(attr.ino), attr.kind, attr.nlink);
        let size = match kind {
            FileKind::Directory => String::new(),
            _ => format!("size {}, ", attr.size),
        };
        let (mode, uid) = (attr.mode, attr.uid);
        format!("{name}: {kind:?}, links {links}, {size}mode {mode:o}, owner {uid}")
    }
}

fn text(name: &Name) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// The first few bytes of some data.
fn bytes(data: &[u8]) -> String {
    const SHOWN: usize = 6;
    let shown: Vec<String> = data
        .iter()
        .take(SHOWN)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let more = if data.len() > SHOWN { " ..." } else { "" };
    shown.join(" ") + more
}

fn short(text: &str) -> String {
    text.chars().take(120).collect()
}

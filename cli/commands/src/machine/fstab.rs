//! Reads fstab(5).

use std::path::{Path, PathBuf};

use polyfs_host::mount_table::unescape;
use polyfs_supervisor::host_disks::resolve;

pub(crate) const PATH: &str = "/etc/fstab";

/// One line. Its fields keep their escapes.
pub(crate) struct Entry {
    /// Counts from 1.
    pub(crate) line: usize,
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) kind: String,
    pub(crate) options: Vec<String>,
}

impl Entry {
    pub(crate) fn is_polyfs(&self) -> bool {
        self.kind == "polyfs" && self.target.starts_with('/')
    }

    /// The mount point without symbolic links, as systemd and the kernel know it.
    pub(crate) fn real_point(&self) -> PathBuf {
        resolve(Path::new("/"), &unescape(&self.target))
    }

    pub(crate) fn has(&self, option: &str) -> bool {
        self.options.iter().any(|it| it == option)
    }

    /// The last value of `NAME=VALUE`.
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        let mut last_first = self.options.iter().rev();
        last_first.find_map(|it| it.strip_prefix(name)?.strip_prefix('='))
    }

    pub(crate) fn mounts_at_boot(&self) -> bool {
        !self.has("noauto") && !self.has("x-systemd.automount")
    }

    /// Whether the boot waits for this mount, and with it the logins.
    pub(crate) fn delays_boot(&self) -> bool {
        self.mounts_at_boot()
            && (!self.has("nofail") || self.options.iter().any(|it| precedes_target(it)))
    }
}

/// Whether an option orders its mount before a systemd target.
pub(crate) fn precedes_target(option: &str) -> bool {
    option.starts_with("x-systemd.before=") && option.ends_with(".target")
}

/// Whether an option lets other users than root mount.
pub(crate) fn permits_users(option: &str) -> bool {
    ["user", "users", "owner", "group"].contains(&option)
}

/// The text of a file, which is empty if it cannot be read.
pub(crate) fn read(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

pub(crate) fn entries(fstab: &str) -> Vec<Entry> {
    let entry = |(line, text): (usize, &str)| {
        let mut fields = text.split_ascii_whitespace();
        Some(Entry {
            line,
            source: fields.next().filter(|it| !it.starts_with('#'))?.into(),
            target: fields.next()?.into(),
            kind: fields.next().unwrap_or_default().into(),
            options: Vec::from_iter(fields.take(1).flat_map(|it| it.split(',')).map(Into::into)),
        })
    };
    (1..).zip(fstab.lines()).filter_map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_has_comments_tabs_and_escapes() {
        let fstab = " #/dev/a /old ext4\n\nUUID=1\t/my\\040disk/ xfs a=1,a=2,ab=3 0 2\r\nbroken\n";
        let all = entries(fstab);
        assert_eq!((all.len(), all[0].line), (1, 3));
        assert_eq!(unescape(&all[0].target), Path::new("/my disk"));
        assert_eq!(all[0].value("a"), Some("2"));
    }
}

//! Tells the driver which files would need an fsync error if this process crashed.

use polyfs_collections::SortedSet;
use polyfs_schema::place::Ino;

/// Records nothing until it is enabled.
#[derive(Debug, Default)]
pub(in crate::content) struct UnsavedTracker {
    enabled: bool,
    /// Files whose state may have changed.
    touched: SortedSet<Ino>,
    /// Files last reported as unsaved.
    reported: SortedSet<Ino>,
}

impl UnsavedTracker {
    pub(in crate::content) fn enable(&mut self, files: impl Iterator<Item = Ino>) {
        self.enabled = true;
        self.touched.extend(files);
    }

    pub(in crate::content) fn touch(&mut self, ino: Ino) {
        if self.enabled {
            self.touched.insert(ino);
        }
    }

    /// The next file whose state differs from the last report.
    pub(in crate::content) fn poll(
        &mut self,
        is_unsaved: impl Fn(Ino) -> bool,
    ) -> Option<(Ino, bool)> {
        loop {
            let ino = self.touched.pop_first()?;
            let unsaved = is_unsaved(ino);
            let changed = match unsaved {
                true => self.reported.insert(ino),
                false => self.reported.remove(&ino),
            };
            if changed {
                return Some((ino, unsaved));
            }
        }
    }
}

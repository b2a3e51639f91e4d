//! Recognises renames, which the logs record as the removal of one name and the addition of another, in either order.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::feed::LoggedChange;
use polyfs_schema::place::Ino;

use super::Notice;

/// The changes of names, in order, each with the index of its first record.
pub(super) fn name_changes<'a>(
    changes: impl Iterator<Item = &'a LoggedChange>,
) -> Vec<(usize, Notice)> {
    let mut notices: Vec<(usize, Notice)> = Vec::new();
    // The position of each inode's latest notice.
    let mut latest = SortedMap::<Ino, usize>::new();
    for (index, change) in changes.enumerate() {
        let (child, notice) = match change {
            LoggedChange::Linked(link) => (link.child, Notice::Created(link.clone())),
            LoggedChange::Unlinked(link) => (link.child, Notice::Deleted(link.clone())),
            LoggedChange::Displaced(link) => (link.child, Notice::Displaced(link.clone())),
            LoggedChange::Content(_) | LoggedChange::Attributes(..) | LoggedChange::Split(_) => {
                continue;
            }
        };
        let earlier = latest.get(&child).map(|at| &mut notices[*at].1);
        match (earlier.as_deref(), &notice) {
            (Some(Notice::Deleted(from)), Notice::Created(to))
            | (Some(Notice::Created(to)), Notice::Deleted(from))
                if from != to =>
            {
                let moved = Notice::Moved(from.clone(), to.clone());
                *earlier.expect("it has matched") = moved;
            }
            (_, _) => {
                latest.insert(child, notices.len());
                notices.push((index, notice));
            }
        }
    }
    notices
}

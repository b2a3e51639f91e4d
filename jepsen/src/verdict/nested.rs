//! Calls that the kernel has refused because it has two directories nested the wrong way round.
//!
//! When another machine has moved a directory into one that used to be below it, a kernel that still has the inner one at its old
//! place says ELOOP of the new name (`d_splice_alias`; docs/reference/semantics.md), and does nothing. Owns which calls that can be.

use std::collections::BTreeSet;

use polyfs_model::history::{Event, History};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

/// When those were made that said ELOOP of a name below the root, after another mount had renamed between directories.
pub(super) fn loops(history: &History, root: Ino) -> BTreeSet<u64> {
    let events = history.events().iter();
    let is_refused = |event: &&Event| {
        let Some((ended, Err(FsError::Loop))) = &event.ended else {
            return false;
        };
        let has_moved = |other: &Event| {
            matches!(&other.call, Call::Rename { dir, to_dir, .. } if dir != to_dir)
                && !matches!(other.ended, Some((_, Err(_))))
                && other.client != event.client
                && other.invoked < *ended
        };
        looks_below(&event.call, root) && events.clone().any(has_moved)
    };
    let refused = events.clone().filter(is_refused);
    refused.map(|event| event.invoked).collect()
}

/// Whether it looks up a name in a directory other than the root, which nothing was ever above.
fn looks_below(call: &Call, root: Ino) -> bool {
    match call {
        Call::Lookup { dir, .. }
        | Call::Make { dir, .. }
        | Call::Create { dir, .. }
        | Call::Unlink { dir, .. }
        | Call::RemoveDir { dir, .. }
        | Call::Link { to_dir: dir, .. } => *dir != root,
        Call::Rename { dir, to_dir, .. } => *dir != root || *to_dir != root,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use polyfs_model::history::ClientId;
    use polyfs_schema::vfs::{RenameMode, Reply};

    use super::*;

    const ROOT: Ino = Ino(1);

    /// A mount renames from the root to `to_dir`; then mount 1 is told ELOOP in `dir`.
    fn is_left_out(mover: u32, to_dir: Ino, dir: Ino) -> bool {
        let (mut history, name) = (History::default(), b"n".to_vec());
        let rename = Call::Rename {
            dir: ROOT,
            name: name.clone(),
            to_dir,
            to_name: name.clone(),
            mode: RenameMode::Replace,
            victim: None,
        };
        let rename = history.invoke(ClientId(mover), rename);
        history.end(rename, Ok(Reply::Done));
        let lookup = history.invoke(ClientId(1), Call::Lookup { dir, name });
        history.end(lookup, Err(FsError::Loop));
        !loops(&history, ROOT).is_empty()
    }

    #[test]
    fn only_what_another_mount_has_moved_can_be_nested_wrongly() {
        assert!(is_left_out(2, Ino(5), Ino(5)));
        assert!(!is_left_out(1, Ino(5), Ino(5)));
        assert!(!is_left_out(2, ROOT, Ino(5)));
        assert!(!is_left_out(2, Ino(5), ROOT));
    }
}

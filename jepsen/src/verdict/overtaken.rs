//! Renames that the kernel may have called done without asking the filesystem.
//!
//! It looks up the two names one after the other. When another machine moves the file from the first to the second in between,
//! both stand for one inode, and there is nothing to do (`vfs_rename`; docs/reference/semantics.md). Owns which calls that can be: every
//! other rename that succeeds must have done its work.

use polyfs_model::history::{Event, History, Kind};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, RenameMode};

use super::excuses::overlap;

/// The calls of a history that may have brought a file to another name.
pub(super) struct Movers<'a>(Vec<&'a Event>);

impl<'a> Movers<'a> {
    pub(super) fn of(history: &'a History) -> Self {
        let moves = |event: &&Event| {
            matches!(event.call, Call::Rename { .. } | Call::Link { .. })
                && !matches!(event.ended, Some((_, Err(_))))
        };
        Self(history.events().iter().filter(moves).collect())
    }

    /// An event, as far as it can be believed.
    pub(super) fn believe(&self, mut event: Event) -> Event {
        let (
            Call::Rename {
                dir,
                name,
                to_dir,
                to_name,
                mode,
                ..
            },
            Some((_, Ok(_))),
        ) = (&event.call, &event.ended)
        else {
            return event;
        };
        // The kernel keeps its own threads out of both directories; not what a mount that has died since had begun.
        let others = self.0.iter().filter(|other| {
            (other.client != event.client || other.ended.is_none()) && overlap(&event, other)
        });
        let mut givers = others.filter(|other| gives(&other.call, *to_dir, to_name));
        let exchanges_both = |other: &&Event| {
            is_exchange(&other.call) && gives(&other.call, *dir, name) && other.ended.is_some()
        };
        // With RENAME_NOREPLACE it says EEXIST before it compares the two.
        if *mode == RenameMode::NoReplace || givers.clone().next().is_none() {
            event.kind = Kind::Call;
        } else if givers.any(exchanges_both) {
            // The model lets a rename do nothing only while its source is missing, which this one never was.
            event.ended = None;
        }
        event
    }
}

const fn is_exchange(call: &Call) -> bool {
    matches!(
        call,
        Call::Rename {
            mode: RenameMode::Exchange,
            ..
        }
    )
}

/// Whether a call brings a file to this name.
fn gives(call: &Call, within: Ino, wanted: &[u8]) -> bool {
    match call {
        Call::Rename { dir, name, .. } if is_exchange(call) && *dir == within && name == wanted => {
            true
        }
        Call::Rename {
            to_dir, to_name, ..
        }
        | Call::Link {
            to_dir, to_name, ..
        } => *to_dir == within && to_name == wanted,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use polyfs_model::history::ClientId;
    use polyfs_schema::attr::FileKind;
    use polyfs_schema::vfs::Reply;

    use super::*;
    use crate::client;
    use crate::verdict::order;
    use crate::workloads::Order;

    const ROOT: Ino = Ino(1);

    fn rename(mode: RenameMode) -> Call {
        Call::Rename {
            dir: ROOT,
            name: b"a".to_vec(),
            to_dir: ROOT,
            to_name: b"b".to_vec(),
            mode,
            victim: None,
        }
    }

    /// There are a and b. A mount renames a to b in some way; mount 1 does so too, in its `own`, meanwhile or afterwards, and
    /// nothing happens.
    fn may_do_nothing(mount: u32, [mode, own]: [RenameMode; 2], meanwhile: bool) -> bool {
        let mut history = History::default();
        let done = |history: &mut History, call| {
            let event = history.invoke(ClientId(1), call);
            history.end(event, Ok(Reply::Done));
        };
        for name in [b"a", b"b"] {
            let (dir, name, new) = (ROOT, name.to_vec(), client::new(FileKind::Regular));
            done(&mut history, Call::Make { dir, name, new });
        }
        let first = history.invoke_as(Kind::Named, ClientId(mount), rename(mode));
        if !meanwhile {
            history.end(first, Ok(Reply::Done));
        }
        let second = history.invoke_as(Kind::Named, ClientId(1), rename(own));
        history.end(second, Ok(Reply::Done));
        if meanwhile {
            history.end(first, Ok(Reply::Done));
        }
        if mode == RenameMode::Exchange {
            let (dir, name) = (ROOT, b"a".to_vec());
            done(&mut history, Call::Unlink { dir, name });
        }
        order(&history, ROOT, Order::Whole).is_empty()
    }

    /// `mix` under `combined` met the exchange.
    #[test]
    fn a_rename_does_nothing_only_while_another_mount_moves_its_file_there() {
        for mode in [RenameMode::Replace, RenameMode::Exchange] {
            let modes = [mode, RenameMode::Replace];
            assert!(may_do_nothing(2, modes, true), "{mode:?}");
            assert!(!may_do_nothing(2, modes, false), "{mode:?}");
            assert!(!may_do_nothing(1, modes, true), "{mode:?}");
            assert!(!may_do_nothing(2, [mode, RenameMode::NoReplace], true));
        }
    }
}

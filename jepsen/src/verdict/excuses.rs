//! What a kernel may say between the filesystem and a program that no local filesystem would (docs/reference/semantics.md).
//!
//! Owns all that is left out of the search for an order. Each workload is excused only what its own calls can cause.

use polyfs_model::history::{Event, History};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

use super::overtaken::Movers;
use super::{clamped, nested};
use crate::workloads::Order;

/// The calls that must fit into one order.
pub(super) fn left_to_judge(history: &History, root: Ino, order: Order) -> History {
    let mut kernels = clamped::stats(history);
    if order == Order::Shifting {
        kernels.extend(nested::loops(history, root));
    }
    let judged = history.events().iter();
    let judged = judged.filter(|event| !kernels.contains(&event.invoked));
    let judged = judged.filter(|event| !is_excused(event, history, order));
    let movers = Movers::of(history);
    let judged = judged.cloned().map(|event| movers.believe(event));
    History::of(judged.map(stale_as_missing).collect())
}

/// A mount says ESTALE of an inode that is gone, so that the kernel walks its path again: it must be gone.
fn stale_as_missing(mut event: Event) -> Event {
    if let Some((_, Err(error @ FsError::Stale))) = &mut event.ended
        && is_of_inode(&event.call)
    {
        *error = FsError::NotFound;
    }
    event
}

const fn is_of_inode(call: &Call) -> bool {
    matches!(
        call,
        Call::GetAttr { .. } | Call::Open { .. } | Call::SetAttr { handle: None, .. }
    )
}

fn is_excused(event: &Event, history: &History, order: Order) -> bool {
    use FsError::{Exists, Invalid, IsDirectory, NotDirectory, NotEmpty, NotFound, Stale};
    let error = event.ended.as_ref().and_then(|(_, end)| end.as_ref().err());
    let shifts = order == Order::Shifting;
    match (&event.call, error) {
        // A listing is no single moment; its own rule judges it.
        (Call::ReadDir { .. }, _) => true,
        // What was found has been removed before its attributes were asked for.
        (Call::Lookup { dir, name }, Some(Stale)) if !shifts => {
            let mut others = history.events().iter();
            others.any(|other| overlap(event, other) && removes(&other.call, *dir, name))
        }
        // Where another machine moves or removes a directory, a call in it may say so.
        (
            Call::Lookup { .. }
            | Call::Make { .. }
            | Call::Create { .. }
            | Call::Link { .. }
            | Call::Unlink { .. }
            | Call::RemoveDir { .. },
            Some(Stale),
        )
        // The kernel may have seen both names at different times: which of these it chose says nothing.
        | (
            Call::Rename { .. },
            Some(Stale | NotFound | Exists | NotDirectory | IsDirectory | NotEmpty | Invalid),
        ) => shifts,
        _ => false,
    }
}

pub(super) fn overlap(one: &Event, other: &Event) -> bool {
    let precedes = |first: &Event, second: &Event| {
        let ended = first.ended.as_ref();
        ended.is_some_and(|(at, _)| *at < second.invoked)
    };
    !precedes(one, other) && !precedes(other, one)
}

/// Whether a call takes a name from what has it.
fn removes(call: &Call, within: Ino, wanted: &[u8]) -> bool {
    match call {
        Call::Unlink { dir, name }
        | Call::Rename {
            to_dir: dir,
            to_name: name,
            ..
        } => *dir == within && name == wanted,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use polyfs_model::history::ClientId;
    use polyfs_schema::vfs::{Handle, RenameMode, Reply};

    use super::*;

    const ROOT: Ino = Ino(1);

    fn rename() -> Call {
        Call::Rename {
            dir: ROOT,
            name: b"next".to_vec(),
            to_dir: ROOT,
            to_name: b"current".to_vec(),
            mode: RenameMode::Replace,
            victim: None,
        }
    }

    /// Whether a call that fails so, during a rename or after it, is judged.
    fn is_judged(call: Call, error: FsError, order: Order, meanwhile: bool) -> bool {
        let mut history = History::default();
        let other = history.invoke(ClientId(2), rename());
        if !meanwhile {
            history.end(other, Ok(Reply::Done));
        }
        let asked = history.invoke(ClientId(1), call);
        history.end(asked, Err(error));
        left_to_judge(&history, ROOT, order).events().len() == 2
    }

    #[test]
    fn a_name_is_stale_only_while_it_is_replaced() {
        let judged = |name: &[u8], meanwhile| {
            let (dir, name) = (ROOT, name.to_vec());
            is_judged(
                Call::Lookup { dir, name },
                FsError::Stale,
                Order::Whole,
                meanwhile,
            )
        };
        assert!(!judged(b"current", true));
        assert!(judged(b"current", false) && judged(b"other", true));
    }

    #[test]
    fn a_rename_fails_for_a_reason_unless_directories_move() {
        assert!(is_judged(rename(), FsError::NotFound, Order::Whole, true));
        assert!(!is_judged(
            rename(),
            FsError::NotFound,
            Order::Shifting,
            true
        ));
    }

    #[test]
    fn neither_an_open_file_nor_a_living_inode_is_stale() {
        let sync = Call::Sync {
            ino: ROOT,
            handle: Some(Handle(1)),
            data_only: false,
        };
        for call in [sync, Call::GetAttr { ino: ROOT }] {
            assert!(is_judged(call, FsError::Stale, Order::Shifting, true));
        }
    }
}

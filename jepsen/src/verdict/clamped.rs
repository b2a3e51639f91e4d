//! Sizes that the kernel may have put in place of the filesystem's answer.
//!
//! While a truncate or fallocate is under way that it takes for growth, Linux 7.3 shows no greater size than the one it knew
//! before, whatever GETATTR says. Other machines may have changed that one long ago (docs/reference/semantics.md). Owns which calls
//! that can be. `jepsen/kernel-clamp.py` shows it without PolyFS.

use std::collections::BTreeSet;

use polyfs_model::history::{Event, History};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{AllocateMode, Call, Reply};

/// When those were made that showed a size below what their own mount was just giving the file.
pub(super) fn stats(history: &History) -> BTreeSet<u64> {
    let events = history.events().iter();
    let resizes: Vec<_> = events
        .clone()
        .filter_map(|event| Some((event, size_given(&event.call)?)))
        .collect();
    let is_clamped = |stat: &&Event| {
        let (Call::GetAttr { ino }, Some((ended, Ok(Reply::Attr(shown))))) =
            (&stat.call, &stat.ended)
        else {
            return false;
        };
        resizes.iter().any(|(resize, (of, size))| {
            let was_over = |(at, _): &(u64, _)| *at < stat.invoked;
            let overlaps = resize.invoked < *ended && !resize.ended.as_ref().is_some_and(was_over);
            overlaps && resize.client == stat.client && of == ino && shown.size < *size
        })
    };
    events.filter(is_clamped).map(|stat| stat.invoked).collect()
}

fn size_given(call: &Call) -> Option<(Ino, u64)> {
    match *call {
        Call::SetAttr { ino, size, .. } => Some((ino, size?)),
        Call::Allocate {
            ino,
            offset,
            len,
            mode: AllocateMode::Extend | AllocateMode::Zero,
            ..
        } => Some((ino, offset + len)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use polyfs_model::history::ClientId;
    use polyfs_schema::attr::{Attr, SetAttr};

    use super::*;

    /// Mount 1 gives a file 300 bytes; another call is shown a size, meanwhile or afterwards.
    fn is_left_out(mount: u32, size: u64, meanwhile: bool) -> bool {
        let (mut history, ino) = (History::default(), Ino(1));
        let truncate = Call::SetAttr {
            ino,
            set: SetAttr::default(),
            size: Some(300),
            handle: None,
        };
        let truncate = history.invoke(ClientId(1), truncate);
        if !meanwhile {
            history.end(truncate, Ok(Reply::Done));
        }
        let stat = history.invoke(ClientId(mount), Call::GetAttr { ino });
        let some = nix::sys::stat::stat("/").expect("the root is there");
        let shown = Attr {
            size,
            ..crate::descriptors::attr(&some)
        };
        history.end(stat, Ok(Reply::Attr(shown)));
        !stats(&history).is_empty()
    }

    #[test]
    fn only_a_smaller_size_on_the_same_mount_at_the_same_time_is_the_kernels() {
        assert!(is_left_out(1, 100, true));
        assert!(!is_left_out(2, 100, true));
        assert!(!is_left_out(1, 300, true));
        assert!(!is_left_out(1, 100, false));
    }
}

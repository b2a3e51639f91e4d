//! Which cached bytes a local change makes stale.

use alloc::vec::Vec;

use crate::mask::Mask;
use crate::pages::Pages;
use crate::port::{Access, Caller};

/// The bytes that may be wrong in cached pages once a change is applied to a file of `size` bytes.
pub(crate) fn stale_bytes(
    pages: &mut Pages,
    size: u64,
    caller: Caller,
    change: &Access,
) -> Vec<Mask> {
    let mut stale = Vec::new();
    let hole_end = match change {
        Access::Write {
            range,
            is_append,
            is_direct,
        } => {
            if *is_append && (*is_direct || range.start != size) {
                stale.push(Mask::always(size..u64::MAX));
            }
            let differs = match is_direct {
                true => !is_append,
                false => {
                    pages.on_buffered_write(caller, range) || (*is_append && range.start != size)
                }
            };
            stale.extend(differs.then(|| Mask::always(range.clone())));
            range.start
        }
        Access::Allocate {
            range,
            overwrites,
            extends,
        } => {
            stale.extend(overwrites.then(|| Mask::always(range.clone())));
            if *extends { range.end } else { 0 }
        }
        Access::Truncate(new) => *new,
        Access::Fill(_) | Access::DirectRead(_) | Access::WriteBack(_) => 0,
    };
    // A mapping may have stored bytes beyond the end, which must not appear in the new hole.
    let hole = size..hole_end.min(pages.round_up(size));
    stale.extend(pages.may_cache(&hole).then(|| Mask::always(hole)));
    stale
}

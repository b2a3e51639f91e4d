//! What a content operation reports to the region besides the change itself.

use alloc::vec::Vec;

use polyfs_schema::limits::BLOCK_BYTES;
use polyfs_schema::request::{ContentEffects, ContentOp};
use polyfs_schema::vfs::AllocateMode;

use super::dirty::Dirty;
use super::job::Finish;
use crate::content::calls::queued::ContentCall;
use crate::content::state::file::FileState;

/// Bounds a log entry. More ranges than this are reported in larger units.
const RANGES_MAX: usize = 1 << 14;

/// The effects of `change`, a step of the file's running job.
pub(in crate::content) fn of(file: &FileState, change: &ContentOp) -> ContentEffects {
    let (mut filled, mut punched) = (Vec::new(), None);
    match (
        file.job
            .as_ref()
            .map(|job| (&job.finish, job.plan.is_empty())),
        change,
    ) {
        // Later batches of a pipeline lie beyond the committed size.
        (Some((Finish::WriteBack(_), _)), ContentOp::Commit { size, .. }) => {
            filled = ranges(&file.back.in_flight, *size, BLOCK_BYTES)
        }
        // The last step of a fallocate.
        (
            Some((
                Finish::Call(ContentCall::Allocate {
                    offset, len, mode, ..
                }),
                true,
            )),
            _,
        ) => {
            let range = (*offset, offset + len);
            if *mode == AllocateMode::Punch {
                punched = Some(range);
            } else {
                filled.push(range);
            }
        }
        (Some((Finish::Call(ContentCall::CopyTo(copy)), _)), ContentOp::Commit { .. }) => {
            match copy.is_hole {
                true => punched = Some((copy.offset, copy.end())),
                false => filled.push((copy.offset, copy.end())),
            }
        }
        _ => {}
    }
    ContentEffects {
        filled,
        punched,
        keeps_set_id: file.keeps_set_id,
    }
}

/// The written ranges below `size`, widened to multiples of `unit` and merged.
fn ranges(written: &Dirty, size: u64, unit: u64) -> Vec<(u64, u64)> {
    let mut merged: Vec<(u64, u64)> = Vec::new();
    for (offset, piece) in written.pieces().take_while(|(offset, _)| *offset < size) {
        let start = offset / unit * unit;
        let end = (offset + piece.len() as u64)
            .next_multiple_of(unit)
            .min(size);
        match merged.last_mut() {
            Some(last) if start <= last.1 => last.1 = end,
            Some(_) | None => merged.push((start, end)),
        }
    }
    if merged.len() > RANGES_MAX {
        return ranges(written, size, unit * 2);
    }
    merged
}

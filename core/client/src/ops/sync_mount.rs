//! A sync of the whole mount: one write barrier over every file in use.

use alloc::vec::Vec;

use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Reply;

use super::machine::{BarrierFor, Next, Op, OpContext, OpEvent};

#[derive(Debug)]
pub(crate) struct SyncMount {
    /// Empty once it has started.
    pub(crate) files: Vec<Ino>,
    pub(crate) with_pages: bool,
}

impl Op for SyncMount {
    fn next(&mut self, _view: &mut OpContext<'_>, event: OpEvent) -> Next {
        if let OpEvent::Meta(result) = event {
            return Next::Done(result.map(|_| Reply::Done));
        }
        let with_pages = self.with_pages;
        Next::Barrier(
            core::mem::take(&mut self.files),
            BarrierFor::MountSync { with_pages },
        )
    }
}

//! A sync of the whole mount: one write barrier over every file in use.

use alloc::vec::Vec;

use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Reply;

use super::machine::{Next, Op, OpContext, OpEvent};

/// Holds the files until it starts.
#[derive(Debug)]
pub(crate) struct SyncMount(pub(crate) Vec<Ino>);

impl Op for SyncMount {
    fn next(&mut self, _view: &mut OpContext<'_>, event: OpEvent) -> Next {
        if let OpEvent::Meta(result) = event {
            return Next::Done(result.map(|_| Reply::Done));
        }
        Next::Barrier {
            files: core::mem::take(&mut self.0),
            fail_on_loss: false,
            with_times: true,
        }
    }
}

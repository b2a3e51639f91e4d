//! A sync of the whole mount: one write barrier over every file in use.

use alloc::vec::Vec;

use super::machine::{Next, Op, OpContext, OpEvent};
use crate::place::Ino;
use crate::vfs::Reply;

/// Holds the files until it starts.
#[derive(Debug)]
pub(in crate::client) struct SyncMount(pub(in crate::client) Vec<Ino>);

impl Op for SyncMount {
    fn next(&mut self, _view: &mut OpContext<'_>, event: OpEvent) -> Next {
        if let OpEvent::Meta(result) = event {
            return Next::Done(result.map(|_| Reply::Done));
        }
        Next::Barrier {
            files: core::mem::take(&mut self.0),
            fail_on_loss: false,
        }
    }
}

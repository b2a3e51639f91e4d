//! A sync of the whole mount: one write barrier over every file in use.

use alloc::vec::Vec;

use super::{Got, Next, Op, View};
use crate::place::Ino;
use crate::vfs::Reply;

/// Holds the files until it starts.
#[derive(Debug)]
pub(in super::super) struct SyncMount(pub(in super::super) Vec<Ino>);

impl Op for SyncMount {
    fn next(&mut self, _view: &mut View<'_>, got: Got) -> Next {
        if let Got::Meta(result) = got {
            return Next::Done(result.map(|_| Reply::Done));
        }
        Next::Barrier {
            files: core::mem::take(&mut self.0),
            fail_on_loss: false,
        }
    }
}

//! The progress of one plan. A file runs at most one job at a time.

use alloc::collections::VecDeque;

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::ContentOp;

use super::copy_pace::Pace;
use super::pipeline::Pipeline;
use super::plan::{Piece, Plan};
use super::scatter;
use super::tail::End;
use crate::content::calls::queued::ContentCall;
use crate::content::state::inode::Content;
use crate::requests::pending::Owner;
use crate::routing::RegionMap;

/// What a job is for.
#[derive(Clone, Debug)]
pub(in crate::content) enum Finish {
    /// Write-back up to this write number.
    WriteBack(u64),
    /// A call that changes content.
    Call(ContentCall),
}

/// A running job.
#[derive(Debug)]
pub(in crate::content) struct Job {
    pub(in crate::content) plan: Plan,
    /// Runs after the plan.
    pub(in crate::content) pipeline: Pipeline,
    pub(super) is_pipelining: bool,
    pub(in crate::content) pieces: VecDeque<Piece>,
    /// Small writes to several chunks may share a request.
    pub(super) combines: bool,
    pub(in crate::content) op: Option<ContentOp>,
    /// A change of attributes was sent with that operation.
    pub(in crate::content) sets_attr: bool,
    /// Its only data request is an append to the open tail, which makes this end durable.
    pub(in crate::content) append: Option<End>,
    pub(in crate::content) outstanding: u32,
    pub(in crate::content) finish: Finish,
    /// At least one request has succeeded.
    pub(super) begun: bool,
    pub(in crate::content) failed: Option<Failed>,
}

impl Job {
    pub(super) fn next_piece(
        &mut self,
        ino: Ino,
        content: &Content,
        regions: &RegionMap,
        pace: Option<Pace>,
    ) -> Option<(Owner, Piece)> {
        let regions = self.combines.then_some(regions);
        if !self.is_pipelining {
            let mut piece = self.pieces.pop_front()?;
            if let Some(regions) = regions {
                scatter::combine(&mut piece, &mut self.pieces, content, regions);
            }
            return Some((self.owner(ino), piece));
        }
        let in_flight = self.outstanding.saturating_sub(self.op.is_some().into());
        let (batch, piece) = self
            .pipeline
            .next_piece(content, regions, pace, in_flight)?;
        Some((Owner::Batch(ino, batch), piece))
    }

    /// Stops a write-back so that its data becomes dirty again. Returns the metadata operation in flight.
    pub(in crate::content) fn interrupt_write_back(&mut self) -> Option<ContentOp> {
        if matches!(self.finish, Finish::Call(_)) {
            return None;
        }
        self.fail(Failed::Lost);
        self.op.clone()
    }

    pub(super) fn fail(&mut self, failed: Failed) {
        // A mere repetition must not hide another request's failure.
        if matches!(self.failed, None | Some(Failed::Declined)) {
            self.failed = Some(failed);
        }
        self.pieces.clear();
        self.plan.clear();
        self.pipeline = Pipeline::default();
    }

    pub(in crate::content) const fn owner(&self, ino: Ino) -> Owner {
        match &self.finish {
            Finish::Call(call) => Owner::Job(ino, Some(call.id())),
            Finish::WriteBack(_) => Owner::Job(ino, None),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::content) enum Failed {
    /// The lease is gone: acquire it again.
    Lost,
    /// The tail was not opened, or a combined write was refused: write back in the ordinary way.
    Declined,
    Error(FsError),
}

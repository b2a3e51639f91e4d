//! The end of a call that promises durability: it waits until the changes with early replies are committed (P24).

use polyfs_schema::request::{MetaQuery, RequestBody};
use polyfs_schema::vfs::Outcome;

use super::machine::{Next, Op, OpContext, OpEvent};

#[derive(Debug)]
pub(crate) struct AwaitCommits {
    pub(crate) query: MetaQuery,
    /// The call's result, unless the wait fails.
    pub(crate) outcome: Outcome,
}

impl Op for AwaitCommits {
    fn next(&mut self, _cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        if let OpEvent::Meta(result) = event {
            return Next::Done(result.and_then(|_| self.outcome.clone()));
        }
        Next::Request(RequestBody::MetaQuery(self.query.clone()))
    }
}

//! Admits the requests of tokens. Most are decided at once; a few need a read index or another region's response.

use polyfs_schema::error::FsError;
use polyfs_schema::ids::Fence;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Place;
use polyfs_schema::request::{Answer, MetaQuery, MetaReply, Refusal};
use polyfs_schema::time::Now;

use super::pending::Restricted;
use super::port::{Output, Token};
use super::{Job, Leader};
use crate::authorize::{self, Verdict};

impl Restricted {
    /// Passes the request on or responds to it. `is_current`: a read index was confirmed after it arrived.
    pub(super) fn authorize(
        self,
        leader: &mut Leader,
        now: Now,
        state: &dyn KvRead,
        is_current: bool,
    ) -> Result<(), KvError> {
        // After a split, an inode that is missing here may be in another region.
        if self.request.header.epoch != leader.descriptor.epoch {
            let refusal = leader.other_epoch(state, &self.request.header)?;
            leader.refuse(self.asker, refusal);
            return Ok(());
        }
        match authorize::check(state, self.rights, &self.request)? {
            Verdict::Allow => return self.admit(leader, now, state),
            Verdict::Respond(answer) => leader.answer(self.asker, answer),
            Verdict::Missing if is_current => {
                leader.answer(self.asker, Answer::Meta(Err(FsError::NotFound)))
            }
            Verdict::Missing => leader.read_index(Job::Authorize(self)),
            Verdict::VerifyFence(ino, fence) => {
                self.verify(leader, fence, ino.place(), MetaQuery::GetAttr { ino })
            }
            Verdict::VerifyBorrowed(query) => {
                self.verify(leader, Fence(0), query.place(), MetaQuery::Clone(query))
            }
        }
        Ok(())
    }

    /// Waits for a query in the region of the request's file.
    fn verify(self, leader: &mut Leader, claimed: Fence, place: Place, query: MetaQuery) {
        let token = leader.begin(Job::VerifyFence(self, claimed));
        leader.outputs.push_back(Output::AskQuery {
            token,
            place,
            query,
        });
    }

    /// Takes the request that waits for the query `token`, with the fence that it claims.
    pub(super) fn awaiting(leader: &mut Leader, token: Token) -> Option<(Self, Fence)> {
        let job = leader.jobs.remove(&token)?;
        if let Job::VerifyFence(request, claimed) = job {
            return Some((request, claimed));
        }
        leader.jobs.insert(token, job);
        None
    }

    /// Continues a request with the attributes of its file, or the confirmation that the file borrows the chunk.
    pub(super) fn verify_fence(
        self,
        leader: &mut Leader,
        now: Now,
        state: &dyn KvRead,
        claimed: Fence,
        attributes: Option<Answer>,
    ) -> Result<(), KvError> {
        match attributes.map(|answer| answer.and_its_views().0) {
            Some(Answer::Meta(Ok(MetaReply::Inode { attr, .. })))
                if attr.volume == self.rights.volume && claimed <= attr.fence =>
            {
                return self.admit(leader, now, state);
            }
            Some(Answer::Meta(Ok(MetaReply::Done))) => return self.admit(leader, now, state),
            Some(_) => leader.refuse(self.asker, Refusal::Fenced),
            None => leader.refuse(self.asker, Refusal::Busy),
        }
        Ok(())
    }

    fn admit(self, leader: &mut Leader, now: Now, state: &dyn KvRead) -> Result<(), KvError> {
        leader.admit(now, state, self.asker, self.request, self.payload)
    }
}

//! Authorises the requests of tokens. Most are decided at once; a few need a read index or another region's response.

use polyfs_schema::error::FsError;
use polyfs_schema::ids::Fence;
use polyfs_schema::kv::KvError;
use polyfs_schema::request::{Answer, MetaQuery, MetaReply, Refusal};

use super::admission;
use super::leases::context::LeaseContext;
use super::parts::Parts;
use super::pending::{Job, Restricted};
use crate::authorize::{self, Verdict};
use crate::privileges;

/// Passes the request on or responds to it. `is_current`: a read index was confirmed after it arrived.
pub(super) fn authorize(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    mut restricted: Restricted,
    is_current: bool,
) -> Result<(), KvError> {
    let (asker, request) = (restricted.incoming.asker, &restricted.incoming.request);
    // After a split, an inode that is missing here may be in another region.
    if request.header.epoch != cx.env.descriptor.epoch {
        let refusal = admission::epoch_refusal(cx, &request.header)?;
        cx.env.refuse(asker, refusal);
        return Ok(());
    }
    match authorize::check(cx.state, restricted.rights, request)? {
        Verdict::Allow => {
            privileges::strip(cx.state, &mut restricted.incoming.request.body)?;
            return admission::admit(parts, cx, restricted.incoming);
        }
        Verdict::Respond(answer) => cx.env.respond(asker, answer),
        Verdict::Missing if is_current => {
            cx.env.respond(asker, Answer::Meta(Err(FsError::NotFound)));
        }
        Verdict::Missing => cx.env.read_index(Job::Authorize(restricted)),
        Verdict::VerifyFence(ino, fence) => {
            let job = Job::VerifyFence(restricted, fence);
            cx.env
                .send_query(job, ino.place(), MetaQuery::GetAttr { ino });
        }
        Verdict::VerifyBorrowed(query) => {
            let job = Job::VerifyFence(restricted, Fence(0));
            cx.env
                .send_query(job, query.place(), MetaQuery::Clone(query));
        }
    }
    Ok(())
}

/// Continues a request with the attributes of its file, or the confirmation that the file borrows the chunk.
pub(super) fn verify_fence(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    Restricted { rights, incoming }: Restricted,
    claimed: Fence,
    attributes: Option<Answer>,
) -> Result<(), KvError> {
    match attributes.map(|answer| answer.and_its_views().0) {
        Some(Answer::Meta(Ok(MetaReply::Inode { attr, .. })))
            if attr.volume == rights.volume && claimed <= attr.fence =>
        {
            return admission::admit(parts, cx, incoming);
        }
        Some(Answer::Meta(Ok(MetaReply::Done))) => return admission::admit(parts, cx, incoming),
        Some(_) => cx.env.refuse(incoming.asker, Refusal::Fenced),
        None => cx.env.refuse(incoming.asker, Refusal::Busy),
    }
    Ok(())
}

//! Applies the operations of an [`OpBatch`] in order.
//!
//! Apply cannot roll back. Once the content change has succeeded, the batch therefore has a final response, which the slot
//! remembers (P6). A follow-up that would fail, wait or need another region is left to the client.

use alloc::boxed::Box;

use polyfs_schema::attr::FileKind;
use polyfs_schema::command::Applied;
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::request::{
    Answer, FollowUp, LeaseKind, MetaOp, MetaReply, OpBatch, OpBatchReply,
};

use super::{intent, reservation};

pub(super) fn apply(
    state: &mut dyn Kv,
    places: Places,
    batch: &OpBatch,
    apply_one: &dyn Fn(&mut dyn Kv, &MetaOp) -> Result<Applied, KvError>,
) -> Result<Applied, KvError> {
    let (ino, fence) = (batch.ino, batch.fence);
    if batch.claims_chunk {
        if let Some(txn) = intent::blocks_inode(state, ino, &[])? {
            return Ok(Applied::Blocked(txn));
        }
        let claimed = reservation::claim(state, ino, fence)?;
        if !matches!(claimed, Answer::Meta(Ok(_))) {
            return Ok(Applied::Answer(claimed));
        }
    }
    let (change, effects) = (batch.change.clone(), batch.effects.clone());
    let changed = apply_one(
        state,
        &MetaOp::TrackedContent {
            ino,
            fence,
            change,
            effects,
        },
    )?;
    let Applied::Answer(Answer::Meta(Ok(MetaReply::Content { attr, runs }))) = changed else {
        return Ok(changed);
    };
    let mut reply = OpBatchReply {
        attr,
        runs,
        follow_up: None,
        grant: None,
    };
    if let Some(op) = batch.follow_up.clone().and_then(|it| operation(ino, it))
        && places.contains(op.first_place())
        && let Applied::Answer(Answer::Meta(Ok(result))) = apply_one(state, &op)?
        && let MetaReply::Inode { attr, .. } | MetaReply::Made { attr, .. } = result
    {
        reply.follow_up = Some(attr);
    }
    Ok(Applied::Answer(Answer::Meta(Ok(MetaReply::Batch(
        Box::new(reply),
    )))))
}

fn operation(ino: Ino, follow_up: FollowUp) -> Option<MetaOp> {
    match follow_up {
        FollowUp::SetAttr(set) => Some(MetaOp::SetAttr { ino, set }),
        FollowUp::Create {
            dir,
            salt,
            name,
            new,
            umask,
        } => (new.kind == FileKind::Regular).then_some(MetaOp::MakeWithUmask {
            dir,
            salt,
            name,
            new,
            umask,
            home: None,
            exclusive: true,
            lease: Some(LeaseKind::Exclusive),
        }),
    }
}

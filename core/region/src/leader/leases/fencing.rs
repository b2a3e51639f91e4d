//! Proposes the entries that raise an inode's fence, so that the writes of a former holder can no longer take effect.

use alloc::vec;

use bytes::Bytes;
use polyfs_schema::command::CommandBody;
use polyfs_schema::ids::SessionId;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Aside, MetaOp};

use super::context::LeaseContext;
use crate::leader::changes::Change;
use crate::leader::pending::{Job, Query};

/// Ends the grace period if it is due, and takes over the leases that have expired under a recall or were abandoned.
pub(crate) fn expire_leases(cx: &mut LeaseContext<'_>) {
    let now = cx.env.now.mono;
    if cx.inheritance.expire_grace(now) {
        cx.resume_after_grace();
    }
    for (ino, session) in cx.takeovers.due(cx.leases, cx.sessions, now) {
        take_over(cx, ino, session);
    }
}

/// Fences a session's lease. Whatever it left unfinished under that lease never takes effect.
pub(super) fn take_over(cx: &mut LeaseContext<'_>, ino: Ino, dead: SessionId) {
    if cx.takeovers.begin(ino, dead) {
        propose(cx, Job::Takeover { ino, dead }, ino, dead);
    }
}

/// Fences any lease that an earlier leader granted on the inode, then runs the query again.
pub(super) fn settle(cx: &mut LeaseContext<'_>, ino: Ino, query: Option<Query>) {
    if cx.inheritance.begin_settling(ino, query) {
        propose(cx, Job::Settle { ino }, ino, SessionId::CLUSTER);
    }
}

/// A takeover recalls views like any other change, because it may truncate data beyond the end of the file.
fn propose(cx: &mut LeaseContext<'_>, job: Job, ino: Ino, dead: SessionId) {
    let body = CommandBody::Meta(MetaOp::Takeover { ino, dead });
    cx.propose_change(Change {
        job,
        command: cx.env.own_command(body),
        payload: Bytes::new(),
        inos: vec![ino],
        aside: &Aside::default(),
    });
}

//! A mount's part in taking a snapshot: it carries out and acknowledges the master's notices (P13).

use polyfs_schema::admin;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::ERA_HOLD;
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::snapshot::{EraNotice, SnapshotRequest};

use super::calls::dispatch;
use super::era::{FLUSH_CALL, Flush};
use super::parts::Parts;
use super::port::{Output, WRITE_BACK};
use super::timers::Wake;

pub(super) fn handle(parts: &mut Parts, session: SessionId, notice: EraNotice) {
    if parts.session.live().is_none_or(|live| live.id != session)
        || parts.env.era.snapshot().is_some()
    {
        return;
    }
    let now = parts.env.now.mono;
    if matches!(notice, EraNotice::Flush(_)) {
        parts.env.era.expect_hold(now);
    }
    let ok = match notice {
        EraNotice::Flush(attempt) => match parts.env.era.flush {
            Some(Flush::Done(done)) if done == attempt => true,
            Some(Flush::Running(_)) => return,
            Some(Flush::Done(_)) | None => {
                parts.env.era.flush = Some(Flush::Running(attempt));
                parts.env.deadlines.start(now, FLUSH_CALL, &WRITE_BACK);
                return dispatch::start(parts, FLUSH_CALL, WRITE_BACK);
            }
        },
        EraNotice::Hold(era) => {
            // The snapshot would lack the size of acknowledged appends (P17).
            if parts.files.has_open_tails() {
                parts.env.era.skip_hold(era);
            }
            parts.env.timers.set(now + ERA_HOLD, Wake::Era);
            parts.env.era.hold(now, era)
        }
        EraNotice::Resume(era) => {
            parts.requests.try_parked();
            parts.env.era.resume(era)
        }
    };
    acknowledge(parts, notice, ok);
}

pub(super) fn on_timer(parts: &mut Parts) {
    if parts.env.era.expire(parts.env.now.mono) {
        parts.requests.try_parked();
    }
}

/// [`FLUSH_CALL`] has ended. After a failure, the master's next notice starts it again.
pub(super) fn on_flushed(parts: &mut Parts, has_succeeded: bool) {
    if let Some(Flush::Running(attempt)) = parts.env.era.flush.take()
        && has_succeeded
    {
        parts.env.era.flush = Some(Flush::Done(attempt));
        acknowledge(parts, EraNotice::Flush(attempt), true);
    }
}

/// The master repeats its notice, so the response is ignored.
fn acknowledge(parts: &mut Parts, notice: EraNotice, ok: bool) {
    if let Some(live) = parts.session.live() {
        let ack = SnapshotRequest::Ack {
            session: live.id,
            notice,
            ok,
        };
        let request = MasterRequest::Operator(admin::Request::Snapshot(ack));
        let message = parts.env.next_message();
        parts
            .env
            .out
            .push_back(Output::SendMaster { message, request });
    }
}

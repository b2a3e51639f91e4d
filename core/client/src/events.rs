//! Routes inputs, timers and the events of lower parts to their handlers.

use polyfs_schema::ids::NodeId;
use polyfs_schema::request::{Recall, RecallKind};
use polyfs_schema::vfs::Call;

use super::calls::{completion, dispatch, locking, runner, sharing, signals};
use super::content::calls::queue;
use super::content::leases::{leaders, lease, recall, renewal, turns, view_leases};
use super::content::reads::disk_results;
use super::deferred::driver;
use super::ops::machine::OpEvent;
use super::parts::Parts;
use super::requests::receive::{self, RequestEvent};
use super::requests::{send, transfers};
use super::session::SessionEvent;
use super::takeover::{self, check, tracking};
use super::timers::Wake;
use super::{era_notices, session_loss, unmount};
use crate::port::Input;
use crate::programs::{FenceCause, ProgramId};

/// Handles one input, then the timers that are due.
pub(super) fn handle(parts: &mut Parts, input: Input) {
    let now = parts.env.now.mono;
    check::notice_absence(parts);
    match input {
        // A rescuer cannot know what its session has buffered, locked or open. Others wait until the session has expired.
        Input::Recall { .. } | Input::AskOpen { .. } | Input::Era { .. }
            if parts.env.is_rescuer() => {}
        Input::Call { id, call } => {
            // Monitoring calls statfs(2) on idle mounts.
            if !matches!(call, Call::StatFs) {
                leaders::note_call(&mut parts.files, &mut parts.env);
            }
            parts.env.deadlines.start(now, id, &call);
            if tracking::admit(parts, id, &call) {
                dispatch::start(parts, id, call);
            }
        }
        Input::Cancel { id } => runner::cancel(parts, id),
        Input::Answer {
            message,
            answer,
            payload,
        } => {
            if let Some(event) =
                receive::on_response(&mut parts.request_context(), message, answer, payload)
            {
                on_request_event(parts, event);
            }
        }
        Input::Undelivered { message } => {
            if !leaders::frame_undelivered(&mut parts.content_context(), message) {
                receive::on_undelivered(&mut parts.request_context(), message);
            }
        }
        Input::MasterAnswer { message, reply } => {
            if let Some(event) = parts.session.on_response(&mut parts.env, message, reply) {
                on_session_event(parts, event);
            }
        }
        Input::MasterSilent { message } => parts.session.on_unreachable(&mut parts.env, message),
        Input::LeasesRenewed { message, node, by } => {
            renewal::on_response(&mut parts.content_context(), message, node, &by)
        }
        Input::Recall { node, recall } => {
            if !turns::postpone(&mut parts.files, &mut parts.env, node, &recall) {
                on_recall(parts, node, recall);
            }
        }
        Input::AskOpen { inos } => runner::on_orphan_query(parts, inos),
        Input::Invalidated { ino } => recall::on_invalidated(&mut parts.content_context(), ino),
        Input::Era { session, notice } => era_notices::handle(parts, session, notice),
        Input::Unmount => unmount::start(parts),
        Input::Tick => {}
    }
    session_loss::report_lost_changes(parts);
    session_loss::drive_reclaim(parts);
    runner::run_deferred(parts);
    while let Some(wake) = parts.env.timers.due(now) {
        on_timer(parts, wake);
    }
    dispatch::drive_deferral(parts);
    tracking::tidy(parts);
    completion::send_ready(parts);
    runner::drive_barriers(parts);
    signals::clean_up_abandoned(parts);
    check::drive(parts);
    unmount::drive(parts);
    completion::send_ready(parts);
    leaders::watch_requests(&mut parts.content_context());
    if parts.metadata.hints.paths.needs_pruning() {
        let in_use = parts.files.used_files();
        parts.metadata.hints.paths.prune(in_use);
    }
}

fn on_recall(parts: &mut Parts, node: NodeId, recall: Recall) {
    sharing::on_recall(parts, &recall);
    match recall.want {
        RecallKind::View => view_leases::on_recall(
            &mut parts.content_context(),
            recall.group,
            recall.ino,
            recall.serial,
        ),
        RecallKind::Directory => {
            let (layer, mut cx) = parts.deferred_context();
            driver::on_recall(layer, &mut cx, recall.ino, recall.round);
        }
        RecallKind::Locks => locking::on_recall(parts, recall.ino, recall.round),
        RecallKind::Writers => recall::on_writers_query(&mut parts.content_context(), recall),
        // The driver passes it to the mount's follower.
        RecallKind::News => {}
        RecallKind::LockFreed => locking::on_lock_freed(parts, recall.ino, recall.round),
        RecallKind::Flush | RecallKind::Share | RecallKind::Release => {
            recall::on_recall(&mut parts.content_context(), node, recall)
        }
    }
}

fn on_timer(parts: &mut Parts, wake: Wake) {
    match wake {
        Wake::Session | Wake::Renewal => parts.session.drive(&mut parts.env),
        // The layer is driven after every input.
        Wake::Deferred => {}
        Wake::Era => era_notices::on_timer(parts),
        Wake::DiskCache(id) => disk_results::on_timeout(&mut parts.content_context(), id),
        Wake::Leases => {
            leaders::drive(&mut parts.content_context());
            runner::report_volume(parts);
        }
        Wake::Request(id) => {
            if parts
                .requests
                .has_expired(&parts.regions, &mut parts.env, id)
            {
                completion::give_up(parts, id);
            } else {
                send::on_timer(&mut parts.request_context(), id);
            }
        }
        Wake::Probe(group) => transfers::drive_probes(&mut parts.request_context(), group),
        Wake::Task(id) => runner::step_waiting(parts, id, OpEvent::Woken),
        Wake::Reclaim(ino) => locking::reclaim_next(parts, ino),
        Wake::Turn(ino) => {
            if let Some((node, recall)) = turns::take_postponed(&mut parts.files, ino) {
                on_recall(parts, node, recall);
            }
        }
        Wake::File(ino) => queue::advance(&mut parts.content_context(), ino),
    }
    completion::send_ready(parts);
}

fn on_request_event(parts: &mut Parts, event: RequestEvent) {
    match event {
        RequestEvent::Completed {
            id,
            answer,
            route,
            views,
            may_lease,
        } => {
            if may_lease {
                leaders::track_region(&mut parts.content_context(), &route);
            }
            completion::finish(parts, id, answer, Some((route, views)));
        }
        RequestEvent::NoSpace(id) => completion::give_up(parts, id),
        RequestEvent::HolderProgress(ino) => parts.files.note_progress(ino, parts.env.now.mono),
        RequestEvent::NotLeader(group, node) => {
            leaders::suspect(&mut parts.content_context(), group, node)
        }
        RequestEvent::Split => leaders::follow_splits(&mut parts.content_context()),
        RequestEvent::SessionEnded => session_loss::recover(parts),
    }
}

fn on_session_event(parts: &mut Parts, event: SessionEvent) {
    if let SessionEvent::Opened { .. } | SessionEvent::Reconfirmed = event {
        parts.requests.troubles.note_session(parts.env.now.mono);
    }
    match event {
        SessionEvent::Opened { root } => {
            parts.metadata.hints.paths.root = Some(root);
            parts.requests.unpark();
            lease::introduce_session(&mut parts.content_context());
        }
        SessionEvent::Reconfirmed => parts.requests.unpark(),
        SessionEvent::Attended(containers) => {
            for id in containers
                .released
                .iter()
                .filter_map(|it| ProgramId::of_container(it))
            {
                takeover::unfence(parts, id);
            }
            for id in containers
                .replaced
                .iter()
                .filter_map(|it| ProgramId::of_container(it))
            {
                takeover::fence(parts, id, FenceCause::Replaced);
            }
            parts.requests.unpark();
        }
        SessionEvent::Ended => session_loss::recover(parts),
        SessionEvent::Map(lines) => {
            parts.regions.replace(lines);
            on_new_map(parts);
        }
        SessionEvent::MapChanges(lines) => {
            parts.regions.update(lines);
            if parts.regions.needs_whole_map() {
                parts.session.refresh_map(&mut parts.env);
            }
            on_new_map(parts);
        }
        SessionEvent::Stats(task, stats) => runner::step(parts, task, OpEvent::Stats(stats), None),
    }
}

fn on_new_map(parts: &mut Parts) {
    leaders::review_dormancy(&mut parts.files, &mut parts.env, None);
    leaders::follow_splits(&mut parts.content_context());
    parts.requests.unpark();
    parts.session.drive(&mut parts.env);
}

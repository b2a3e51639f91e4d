//! Accepts and returns the leases on cached metadata, which share their renewal with content leases.

use bytes::Bytes;
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{self, Leadership, LeaseDone, LeaseSerial, RequestBody};

use super::leaders;
use crate::content::state::context::ContentContext;
use crate::requests::pending::Owner;
use crate::requests::send;
use crate::routing::Route;

/// Caches the views that came with a response.
pub(crate) fn on_grant(cx: &mut ContentContext<'_>, route: &Route, views: request::Views) {
    if leaders::accept_grant(cx, route, views.serial.term) {
        let now = cx.env.now.mono;
        cx.metadata.views.granted(route, views, now);
    }
}

/// Invalidates a recalled view at once, and acknowledges the recall.
pub(crate) fn on_recall(
    cx: &mut ContentContext<'_>,
    group: GroupId,
    ino: Ino,
    serial: LeaseSerial,
) {
    if cx.metadata.views.recall(group, ino, serial) {
        // A directory that spans regions has views in regions that do not hold its inode.
        let place = cx.regions.first_place(group).unwrap_or(ino.place());
        let done = RequestBody::LeaseDone(LeaseDone::Forgot(ino, serial));
        send::submit_at(
            &mut cx.request_context(),
            Owner::Detached,
            place,
            done,
            Bytes::new(),
        );
    }
}

/// Returns all views, so that other mounts need not wait for them to expire.
pub(crate) fn release_all(cx: &mut ContentContext<'_>) {
    let (mut used, generation) = cx.metadata.views.in_use(cx.env.now.mono);
    // Right after a handover, these may still count the last views of this client's predecessor.
    for (&group, led) in &cx.files.leaders.led {
        if !led.suspected && !cx.metadata.views.has_heard(group) {
            let term = led.term;
            used.push(Leadership { group, term });
        }
    }
    cx.metadata.views.invalidate_all(cx.env.last_message());
    for Leadership { group, term } in used {
        if let Some(place) = cx.regions.first_place(group) {
            let (ino, serial) = (Ino::new(place, 1), LeaseSerial { term, number: 0 });
            send::report_lease(
                &mut cx.request_context(),
                LeaseDone::ForgotAll(ino, serial, generation),
            );
        }
    }
}

//! How a mount follows its volume's settings: it requests them when its session was opened, and each renewal returns them.

use polyfs_master::operator::{Answer, Request};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::volume::{VolumeReply, VolumeRequest, VolumeSettings};

use crate::Inner;

/// Makes a renewal return the settings too.
pub(crate) fn outgoing(request: MasterRequest) -> MasterRequest {
    match request {
        MasterRequest::Renew { session, .. } => MasterRequest::RenewWithSettings { session },
        request => request,
    }
}

/// Separates the settings from the response that the client expects.
pub(crate) fn incoming(reply: MasterReply) -> (MasterReply, Option<VolumeSettings>) {
    let MasterReply::RenewedWithSettings {
        renewal,
        map,
        low_on_space,
        settings,
    } = reply
    else {
        return (reply, None);
    };
    (
        MasterReply::Renewed {
            renewal,
            map,
            low_on_space,
        },
        Some(settings),
    )
}

/// The request that follows this response of the master, if any.
pub(crate) fn follow_up(reply: &MasterReply) -> Option<MasterRequest> {
    let (MasterReply::Opened { session, .. } | MasterReply::OpenedInEra { session, .. }) = reply
    else {
        return None;
    };
    let request = Request::Volume(VolumeRequest::Settings(Some(*session)));
    Some(MasterRequest::Operator(request))
}

/// The settings in its response.
pub(crate) fn received(reply: Option<MasterReply>) -> Option<VolumeSettings> {
    match reply {
        Some(MasterReply::Operator(Answer::Volume(VolumeReply::Settings(all)))) => {
            all.into_values().next()
        }
        _ => None,
    }
}

/// Without settings, the switches are off, since that promises the most. The timeout and notifications stay, because an
/// outage may have begun.
pub(crate) fn apply(inner: &mut Inner, settings: Option<VolumeSettings>) {
    let kept = VolumeSettings::default().with_timeout(inner.client.volume_settings().timeout());
    inner.client.set_volume_settings(settings.unwrap_or(kept));
    inner.notify.settings = settings.or(inner.notify.settings);
}

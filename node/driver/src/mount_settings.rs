//! How a mount follows its volume's settings: it requests them whenever its session was opened or renewed.

use polyfs_master::operator::{Answer, Request};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::volume::{VolumeReply, VolumeRequest, VolumeSettings};

/// The request that follows this exchange with the master, if any.
pub(crate) fn follow_up(
    request: &MasterRequest,
    reply: &MasterReply,
    level: Level,
) -> Option<MasterRequest> {
    let ((MasterRequest::Renew { session, .. }, MasterReply::Renewed { .. })
    | (_, MasterReply::Opened { session, .. } | MasterReply::OpenedInEra { session, .. })) =
        (request, reply)
    else {
        return None;
    };
    let request = Request::Volume(VolumeRequest::Settings(Some(*session)));
    (level >= Level::BATCHES).then_some(MasterRequest::Operator(request))
}

/// The settings in its response. Without one the defaults apply, since they promise the most.
pub(crate) fn received(reply: Option<MasterReply>) -> VolumeSettings {
    match reply {
        Some(MasterReply::Operator(Answer::Volume(VolumeReply::Settings(all)))) => {
            all.into_values().next().unwrap_or_default()
        }
        _ => VolumeSettings::default(),
    }
}

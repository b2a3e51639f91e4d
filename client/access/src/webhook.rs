//! Carries requests about the [webhook](polyfs_schema::webhook) to the master group.

use polyfs_master::operator::{Answer, Request};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::NodeId;
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::webhook::{Webhook, WebhookRequest};

use crate::Access;

/// Whether the cluster is known to be at a level with a webhook.
#[must_use]
pub fn is_supported<R: Runtime>(access: &Access<R>) -> bool {
    access.links().gate().level() >= Some(Level::WEBHOOK)
}

/// The node that has responded, and the record. `None` if none does in time, or the level is too low.
pub async fn request<R: Runtime>(
    access: &Access<R>,
    request: WebhookRequest,
) -> Option<(NodeId, Webhook)> {
    is_supported(access).then_some(())?;
    let request = MasterRequest::Operator(Request::Webhook(request));
    match access.ask_master(request).await? {
        MasterReply::Operator(Answer::Webhook(node, record)) => Some((node, *record)),
        _ => None,
    }
}

//! Serves and changes the record of the [webhook](polyfs_schema::webhook).

use polyfs_master::entry::Entry;
use polyfs_master::operator::Answer;
use polyfs_net::runtime::Runtime;
use polyfs_schema::level::Level;
use polyfs_schema::webhook::WebhookRequest;

use crate::master::leader::MasterLeader;

/// `None` means that the caller must retry.
pub(super) async fn respond<R: Runtime>(
    master: &MasterLeader<R>,
    request: WebhookRequest,
) -> Option<Answer> {
    if let WebhookRequest::Change(change) = request {
        (master.state()?.level >= Level::WEBHOOK).then_some(())?;
        master.propose_dated(&[Entry::Webhook(change)]).await?;
    }
    let record = Box::new(master.state()?.webhook.clone());
    Some(Answer::Webhook(master.context.identity().node, record))
}

//! Reports a node's tags to the master, once per start.

use std::sync::Arc;
use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_schema::admin::{Answer, Request};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::placement::{TagReport, Tags};

use crate::context::Context;
use crate::master_client::MasterClient;

/// The first attempts are quick, so that a new node has its tags before it gets replicas.
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(2);

/// Retries until the master has responded.
pub(crate) async fn report<R: Runtime>(
    context: Arc<Context<R>>,
    master_client: Arc<MasterClient<R>>,
    tags: Tags,
) {
    let (node, boot) = (context.identity().node, context.identity().boot);
    let request = MasterRequest::Operator(Request::SetTags(TagReport { node, boot, tags }));
    let mut pause = RETRY_MIN;
    while !context.is_stopped() {
        if let Some(MasterReply::Operator(answer)) = master_client.ask_master(request.clone()).await
        {
            if let Answer::Refused(reason) = answer {
                tracing::warn!(%reason, "the master refused this node's tags");
            }
            return;
        }
        context.runtime().sleep(pause).await;
        pause = RETRY_MAX.min(pause * 2);
    }
}

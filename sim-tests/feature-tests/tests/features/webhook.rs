//! The master's record of the webhook. It must keep every acknowledged change, or a new master would repeat or miss a post.

use polyfs_access::webhook;
use polyfs_schema::webhook::{
    Notice, PostResult, Webhook, WebhookChange, WebhookRequest, WebhookUrl,
};

use super::admin::Admin;
use super::scripted::check_reaching;
use super::workload::Workload;

const MARK: &str = "posted problem found again";

/// Records a post that ends one problem and begins two, sometimes to a new URL.
pub(super) async fn post(workload: &mut Workload) {
    check(workload).await;
    let number = workload.next_number();
    if workload.webhook.url.is_none() || workload.cluster.one_in(4) {
        let url = WebhookUrl(format!("http://hook.invalid/{number}"));
        change(workload, WebhookChange::SetUrl(Some(url))).await;
    }
    let notice = |code: &str| Notice {
        code: code.into(),
        subject: number.to_string(),
        ..Notice::default()
    };
    let posted = PostResult {
        generation: workload.webhook.generation,
        began: vec![notice("first"), notice("second")],
        ended: Vec::from_iter(workload.webhook.open.first().cloned()),
        ..PostResult::default()
    };
    change(workload, WebhookChange::Posted(posted)).await;
}

/// Compares the record with the model.
pub(super) async fn check(workload: &Workload) {
    let (cluster, expected) = (&workload.cluster, &workload.webhook);
    if expected.url.is_none() {
        return;
    }
    let found = request(&cluster.admin, WebhookRequest::Read).await;
    match found == *expected {
        true => cluster.journal.mark(MARK),
        false => {
            (cluster.journal).violation(format!("the webhook has {found:?}, not {expected:?}"))
        }
    }
}

async fn change(workload: &mut Workload, change: WebhookChange) {
    workload.webhook.apply(change.clone());
    request(&workload.cluster.admin, WebhookRequest::Change(change)).await;
}

async fn request(admin: &Admin, request: WebhookRequest) -> Webhook {
    let send = |access, request| async move {
        webhook::request(&access, request).await.ok_or("no master")
    };
    admin.retry("webhook", request, send).await.1
}

#[test]
fn the_record_keeps_each_post() {
    check_reaching(&[], 3, &[MARK], |workload| {
        Box::pin(async {
            post(workload).await;
            post(workload).await;
            check(workload).await;
        })
    });
}

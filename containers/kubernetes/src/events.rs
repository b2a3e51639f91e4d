//! Records events, which `kubectl describe` shows with their object.

use serde_json::json;

use crate::api::{Api, Kind};
use crate::objects::Metadata;

/// Records that something went as planned.
pub(crate) async fn normal(api: &Api, kind: Kind, object: &Metadata, reason: &str, message: &str) {
    tracing::info!(
        kind = kind.name,
        object.namespace,
        object.name,
        reason,
        "{message}"
    );
    record(api, (kind, object), "Normal", reason, message).await;
}

pub(crate) async fn warning(api: &Api, kind: Kind, object: &Metadata, reason: &str, message: &str) {
    tracing::warn!(
        kind = kind.name,
        object.namespace,
        object.name,
        reason,
        "{message}"
    );
    record(api, (kind, object), "Warning", reason, message).await;
}

async fn record(
    api: &Api,
    (kind, object): (Kind, &Metadata),
    level: &str,
    reason: &str,
    message: &str,
) {
    let now = format!("{:.0}", jiff::Timestamp::now());
    let event = json!({
        "metadata": {"generateName": "polyfs-"},
        "involvedObject": {
            "apiVersion": kind.version,
            "kind": kind.name,
            "namespace": object.namespace,
            "name": object.name,
            "uid": object.uid,
        },
        "type": level,
        "reason": reason,
        "message": message,
        "source": {"component": polyfs_csi::NAME},
        "firstTimestamp": now,
        "lastTimestamp": now,
        "count": 1,
    });
    let namespace = match object.namespace.as_str() {
        "" => "default",
        namespace => namespace,
    };
    if let Err(error) = api.create(Kind::EVENT, namespace, event).await {
        tracing::info!(reason, "cannot record the event: {error:#}");
    }
}

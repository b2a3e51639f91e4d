//! Ends the deferral of metadata that shared claims got by default up to release 0.4.0.
//!
//! Each step leaves a mark in the API server, so a later choice of the operator's stays.

use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::{command, volumes};
use serde_json::json;

use crate::api::{Api, Kind};
use crate::cache::Cache;
use crate::discovery::{MARKER, MARKER_NAMESPACE};
use crate::objects::{Data, StorageClass, Volume};
use crate::provisioner::plan::{self, DEFAULTS, DEFAULTS_VERSION};

const TIMEOUT: Duration = Duration::from_secs(25);
const INTERVAL: Duration = Duration::from_secs(2);
const SETTING: &str = "default_metadata";

/// Takes back the `default_metadata` that earlier agents set in the cluster that they bootstrapped. Until it has returned, a
/// new shared claim would follow that setting.
pub(crate) async fn reset_cluster(api: &Api, dir: &HostDir) {
    let mut has_failed = false;
    while let Err(error) = try_reset_cluster(api, dir).await {
        if !std::mem::replace(&mut has_failed, true) {
            tracing::warn!("cannot check the setting {SETTING}; retrying: {error:#}");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn try_reset_cluster(api: &Api, dir: &HostDir) -> Result<()> {
    let marker = api.get::<Data>(Kind::CONFIG_MAP, MARKER_NAMESPACE, MARKER);
    let marker = marker.await?.context("no storage node has joined yet")?;
    if marker.metadata.annotation(DEFAULTS).is_some() {
        return Ok(());
    }
    let current = command::output(dir, &["settings", "get", SETTING], TIMEOUT).await?;
    if command::checked(current)?.trim_ascii() == b"deferred" {
        let words = ["settings", "set", SETTING, "durable"];
        command::checked(command::output(dir, &words, TIMEOUT).await?)?;
        tracing::info!(
            "set {SETTING} to durable: only exclusive volumes defer metadata by default"
        );
    }
    let patch = json!({"metadata": {"annotations": {DEFAULTS: DEFAULTS_VERSION}}});
    let is_marked = api.patch(Kind::CONFIG_MAP, &marker.metadata, patch).await?;
    is_marked.then_some(()).context("its ConfigMap has changed")
}

/// Converts the volumes that an earlier release provisioned, also those that a restore brings back. Never returns.
pub(crate) async fn convert_claims(api: &Api, dir: &HostDir, cache: &Cache<Volume>) {
    let mut has_failed = false;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut failure = None;
        for volume in cache.filter(is_unchecked) {
            failure = convert(api, dir, &volume).await.err().or(failure);
        }
        if let (Some(error), false) = (&failure, has_failed) {
            tracing::warn!("cannot check a claim's metadata mode; retrying: {error:#}");
        }
        has_failed = failure.is_some();
    }
}

fn is_unchecked(volume: &Volume) -> bool {
    plan::is_provisioned(volume) && volume.metadata.annotation(DEFAULTS).is_none()
}

/// A class that was deleted cannot show that it chose the mode.
fn defers_unasked(volume: &volumes::VolumeInfo, class: Option<&StorageClass>) -> bool {
    let is_chosen = class.is_some_and(|it| it.parameters.contains_key("metadata"));
    volume.defers_metadata() && !volume.exclusive && !is_chosen
}

async fn convert(api: &Api, dir: &HostDir, volume: &Volume) -> Result<()> {
    let (name, class) = (&volume.metadata.name, &volume.spec.storage_class_name);
    let class = match class.is_empty() {
        true => None,
        false => api.get::<StorageClass>(Kind::CLASS, "", class).await?,
    };
    let found = volumes::find(dir, name).await?;
    if found.is_some_and(|it| defers_unasked(&it, class.as_ref())) {
        let words = ["volume", "set", name, "--metadata=durable", "--json"];
        volumes::change(dir, &words.map(String::from)).await?;
        tracing::info!(volume = %name, "made the metadata of a shared claim durable");
    }
    let patch = json!({"metadata": {"annotations": {DEFAULTS: DEFAULTS_VERSION}}});
    api.patch(Kind::VOLUME, &volume.metadata, patch)
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use polyfs_csi::NAME;
    use serde_json::from_value;

    use super::*;

    #[test]
    fn only_a_shared_volume_whose_class_chose_no_mode_is_converted() {
        let class = |parameters| from_value(json!({"parameters": parameters})).ok();
        for (metadata, exclusive, class, expected) in [
            ("deferred", false, class(json!({"uid": "5"})), true),
            ("deferred", false, None, true),
            (
                "deferred",
                false,
                class(json!({"metadata": "deferred"})),
                false,
            ),
            ("deferred", true, class(json!({})), false),
            ("durable", false, class(json!({})), false),
        ] {
            let volume = from_value(json!({"metadata": metadata, "exclusive": exclusive})).unwrap();
            assert_eq!(
                defers_unasked(&volume, class.as_ref()),
                expected,
                "{volume:?}"
            );
        }
    }

    #[test]
    fn a_provisioned_volume_is_checked_once_and_a_static_one_never() {
        for (annotations, expected) in [
            (json!({plan::PROVISIONED_BY: NAME}), true),
            (
                json!({plan::PROVISIONED_BY: NAME, DEFAULTS: DEFAULTS_VERSION}),
                false,
            ),
            (json!({}), false),
        ] {
            let metadata = json!({"name": "pvc-1", "annotations": annotations});
            let spec = json!({"csi": {"driver": NAME, "volumeHandle": "pvc-1"}});
            let volume = from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
            assert_eq!(is_unchecked(&volume), expected, "{metadata}");
        }
    }
}

//! Reports unknown keys in the ConfigMap of settings. Kubelet passes its keys to the agent as environment variables.

use crate::api::{Api, Kind};
use crate::events;
use crate::objects::Data;

const CONFIG_MAP: &str = "polyfs-settings";
const KEYS: &[&str] = &[
    "POLYFS_CACHE_SIZE",
    "POLYFS_CAPACITY",
    "POLYFS_DATA",
    "POLYFS_DATABASE_DIR",
    "POLYFS_FAILOVER",
    "POLYFS_HEADROOM",
    "POLYFS_HTTP",
    "POLYFS_LOG",
    "POLYFS_MEMORY",
    "POLYFS_STORAGE_NODES",
    "POLYFS_TAGS",
    "POLYFS_TIMEOUT",
    "POLYFS_WAYPOINT",
];

/// Only warns: a key may be for a later release, and a refusal would stop the driver.
pub(crate) async fn check(api: &Api) {
    match api
        .get::<Data>(Kind::CONFIG_MAP, &api.namespace, CONFIG_MAP)
        .await
    {
        Ok(Some(settings)) => {
            for message in settings.data.keys().filter_map(|key| warning(key)) {
                events::warning(
                    api,
                    Kind::CONFIG_MAP,
                    &settings.metadata,
                    "UnknownSetting",
                    &message,
                )
                .await;
            }
        }
        Ok(None) => {}
        Err(error) => tracing::info!("cannot check the ConfigMap {CONFIG_MAP}: {error:#}"),
    }
}

fn warning(key: &str) -> Option<String> {
    (!KEYS.contains(&key)).then(|| {
        format!(
            "the ConfigMap {CONFIG_MAP} has the unknown key {key:?}; the settings are {}",
            KEYS.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chart_has_this_version_and_these_settings() {
        let version = env!("CARGO_PKG_VERSION");
        let lines = format!("version: {version}\nappVersion: {version}\n");
        assert!(include_str!("../../../kubernetes/chart/Chart.yaml").contains(&lines));
        let schema = include_str!("../../../kubernetes/chart/values.schema.json");
        let schema: serde_json::Value = serde_json::from_str(schema).unwrap();
        let settings = schema["properties"]["settings"]["properties"].as_object();
        assert_eq!(
            Vec::from_iter(settings.unwrap().keys().map(String::as_str)),
            KEYS
        );
    }

    #[test]
    fn a_misspelt_key_is_named() {
        assert_eq!(warning("POLYFS_HEADROOM"), None);
        for key in ["POLYFS_HEADROM", "HEADROOM", "polyfs_headroom"] {
            assert!(warning(key).unwrap().contains(&format!("{key:?}")));
        }
    }
}

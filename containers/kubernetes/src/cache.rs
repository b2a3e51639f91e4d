//! A copy of all objects of one kind, which a watch keeps current.
//!
//! The copy may lag. It tells the leader where to look; a change is always based on a fresh read.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use parking_lot::Mutex;
use polyfs_supervisor::go_json;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::{Api, Kind};
use crate::objects::{Claim, Node, Object, Volume};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
struct Change {
    r#type: String,
    object: Value,
}

/// The objects that the leader watches.
pub(crate) struct Caches {
    pub(crate) claims: Cache<Claim>,
    pub(crate) volumes: Cache<Volume>,
    pub(crate) nodes: Cache<Node>,
}

pub(crate) struct Cache<T> {
    kind: Kind,
    /// By namespace and name.
    objects: Mutex<BTreeMap<(String, String), T>>,
}

impl<Spec, Status> Cache<Object<Spec, Status>>
where
    Object<Spec, Status>: Clone + DeserializeOwned,
{
    pub(crate) fn new(kind: Kind) -> Self {
        Self {
            kind,
            objects: Mutex::default(),
        }
    }

    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<Object<Spec, Status>> {
        let key = (namespace.to_owned(), name.to_owned());
        self.objects.lock().get(&key).cloned()
    }

    pub(crate) fn filter(
        &self,
        is_wanted: impl Fn(&Object<Spec, Status>) -> bool,
    ) -> Vec<Object<Spec, Status>> {
        let objects = self.objects.lock();
        objects
            .values()
            .filter(|it| is_wanted(it))
            .cloned()
            .collect()
    }

    /// Never returns.
    pub(crate) async fn run(&self, api: &Api) {
        loop {
            if let Err(error) = self.follow(api).await {
                tracing::info!(
                    kind = self.kind.name,
                    "watch ended; listing again: {error:#}"
                );
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn follow(&self, api: &Api) -> Result<()> {
        let list = api.list::<Object<Spec, Status>>(self.kind, "").await?;
        *self.objects.lock() = list.items.into_iter().map(|it| (key(&it), it)).collect();
        let mut version = list.metadata.resource_version;
        loop {
            let (mut response, mut buffer) = (api.watch(self.kind, &version).await?, Vec::new());
            while let Some(chunk) = response.chunk().await? {
                buffer.extend_from_slice(&chunk);
                while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                    version = self.apply(&buffer[..end])?;
                    buffer.drain(..=end);
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the resource version from which to continue.
    fn apply(&self, line: &[u8]) -> Result<String> {
        let change: Change = go_json::decode(line)?;
        if change.r#type == "ERROR" {
            bail!("{}", change.object["message"]);
        }
        let version = change.object["metadata"]["resourceVersion"].as_str();
        let version = version.unwrap_or_default().to_owned();
        if change.r#type != "BOOKMARK" {
            let object = serde_json::from_value(change.object)?;
            match change.r#type.as_str() {
                "DELETED" => self.objects.lock().remove(&key(&object)),
                _ => self.objects.lock().insert(key(&object), object),
            };
        }
        Ok(version)
    }
}

fn key<Spec, Status>(object: &Object<Spec, Status>) -> (String, String) {
    let metadata = &object.metadata;
    (metadata.namespace.clone(), metadata.name.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_bookmark_changes_only_the_version() {
        let cache = Cache::<Claim>::new(Kind::CLAIM);
        let apply = |kind, name, version| {
            let metadata = json!({"namespace": "n", "name": name, "resourceVersion": version});
            let line = json!({"type": kind, "object": {"metadata": metadata}});
            cache.apply(line.to_string().as_bytes()).ok()
        };
        assert_eq!(apply("ADDED", "a", "1").unwrap(), "1");
        assert_eq!(apply("BOOKMARK", "", "2").unwrap(), "2");
        assert_eq!(cache.filter(|_| true).len(), 1);
        assert_eq!(apply("ERROR", "", ""), None);
        apply("DELETED", "a", "3").unwrap();
        assert!(cache.get("n", "a").is_none());
    }
}

//! Docker's volume plugin protocol: JSON requests posted to `/VolumeDriver.METHOD`.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::{Json, Router};
use bytes::Bytes;
use polyfs_supervisor::mounts::{Mounts, Source};
use serde::Deserialize;
use serde_json::{Value, json};

use super::admission::Admission;
use super::catalog::{Catalog, Volume};
use crate::options::ROOT_KEYS;

/// The arguments of all methods.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Request {
    name: String,
    #[serde(rename = "ID")]
    id: String,
    opts: Option<BTreeMap<String, String>>,
}

impl Request {
    fn parse(body: &[u8]) -> Result<Self> {
        Ok(match body.trim_ascii() {
            b"" | b"null" => Self::default(),
            body => serde_json::from_slice(body).context("invalid request")?,
        })
    }
}

/// Docker repeats a request without its body if the plugin has restarted meanwhile.
fn check_name(method: &str, name: &str) -> Result<()> {
    let changes_volume = matches!(
        method.strip_prefix("/VolumeDriver."),
        Some("Create" | "Remove" | "Mount")
    );
    if changes_volume && name.is_empty() {
        bail!("Docker's request names no volume, probably because the plugin restarted; try again");
    }
    Ok(())
}

#[derive(Clone)]
struct Driver {
    admission: Admission,
    catalog: Arc<Catalog>,
    mounts: Arc<Mounts>,
}

pub(super) fn router(admission: Admission) -> Router {
    Router::new().fallback(handle).with_state(Driver {
        catalog: admission.catalog.clone(),
        mounts: admission.mounts.clone(),
        admission,
    })
}

async fn handle(State(driver): State<Driver>, uri: Uri, body: Bytes) -> (StatusCode, Json<Value>) {
    // In a task of its own, a request runs to completion even if Docker disconnects.
    let task = tokio::spawn(async move { driver.call(uri.path(), &body).await });
    match task.await.unwrap_or_else(|error| Err(error.into())) {
        Ok(response) => (StatusCode::OK, Json(response)),
        Err(error) => {
            let response = json!({"Err": format!("{error:#}")});
            (StatusCode::INTERNAL_SERVER_ERROR, Json(response))
        }
    }
}

impl Driver {
    async fn call(&self, method: &str, body: &[u8]) -> Result<Value> {
        let Request { name, id, opts } = Request::parse(body)?;
        check_name(method, &name)?;
        let source = Source::writable(&name);
        Ok(match method {
            "/Plugin.Activate" => json!({"Implements": ["VolumeDriver"]}),
            // `docker volume prune` leaves global volumes alone.
            "/VolumeDriver.Capabilities" => json!({"Capabilities": {"Scope": "global"}}),
            "/VolumeDriver.List" => {
                let volumes = self.catalog.list().await;
                let volumes: Value = volumes.iter().map(|volume| self.describe(volume)).collect();
                json!({"Volumes": volumes})
            }
            "/VolumeDriver.Get" => {
                ensure!(!self.catalog.denies_all(), "no such volume");
                let volume = self.catalog.get(&name).await.context("no such volume")?;
                json!({"Volume": self.describe(&volume)})
            }
            "/VolumeDriver.Path" => json!({"Mountpoint": self.mounts.visible_path(&source)}),
            "/VolumeDriver.Mount" => {
                let path = self.admission.acquire(&name, &id).await?;
                json!({"Mountpoint": path})
            }
            "/VolumeDriver.Unmount" => {
                self.admission.release(&name, &id).await;
                json!({})
            }
            "/VolumeDriver.Create" => {
                let options = opts.unwrap_or_default();
                self.catalog.create(&name, &options).await?;
                if ROOT_KEYS.iter().any(|key| options.contains_key(*key)) {
                    let root = self.catalog.root_options(&name).await;
                    root.warn_of_defaults(&name, &options);
                }
                json!({})
            }
            "/VolumeDriver.Remove" => {
                self.mounts.release_all(&source).await;
                self.mounts.release_all(&Source::read_only(&name)).await;
                self.catalog.remove(&name).await?;
                json!({})
            }
            _ => bail!("unknown method {method}"),
        })
    }

    fn describe(&self, volume: &Volume) -> Value {
        json!({
            "Name": volume.name,
            "Mountpoint": self.mounts.visible_path(&Source::writable(&volume.name)),
            "CreatedAt": volume.created,
            "Status": volume.details,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_about_all_volumes_may_be_empty() {
        let name = Request::parse(b"").unwrap().name;
        assert!(check_name("/VolumeDriver.Mount", &name).is_err());
        assert!(check_name("/VolumeDriver.List", &name).is_ok());
        assert!(check_name("/VolumeDriver.Mount", "db").is_ok());
    }

    #[test]
    fn damaged_requests_are_refused_without_a_panic() {
        let valid = br#"{"Name":"db","ID":"1f","Opts":{"size":"1G"}}"#;
        assert_eq!(Request::parse(valid).unwrap().id, "1f");
        for index in 1..valid.len() {
            assert!(Request::parse(&valid[..index]).is_err());
            for byte in 0..=u8::MAX {
                let mut damaged = *valid;
                damaged[index] = byte;
                assert!(Request::parse(&damaged).is_err() || byte.is_ascii());
            }
        }
    }
}

//! The requests to the local Docker engine, shared by the agent, the plugin and the commands.

#[cfg(test)]
pub(crate) mod fake;
pub(crate) mod models;
mod transport;

use anyhow::{Context as _, Result};
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use models::{Container, Info, Node, Plugin, Secret, Task, Volume};
pub(crate) use transport::{Docker, Error};
use transport::{Reply, escape};

/// The plugin's name, and so the volume driver's.
pub(crate) const PLUGIN: &str = "polyfs";
pub(crate) const TASK_LABEL: &str = "com.docker.swarm.task.id";

pub(crate) async fn connect(socket: &str) -> Result<Docker> {
    let context = || format!("cannot reach the Docker engine at {socket}");
    Docker::connect(socket).await.with_context(context)
}

/// Waits for an engine that is booting. It responds only after its containers have started, and they may wait for the cluster.
pub(crate) async fn connect_after_boot(socket: &str) -> Result<Docker> {
    loop {
        match connect(socket).await {
            Err(error) if matches!(error.downcast_ref(), Some(Error::Timeout)) => {
                tracing::info!("the engine does not respond yet; waiting");
            }
            result => return result,
        }
    }
}

/// Turns the refusal with `status` into `None`.
fn unless<T>(status: StatusCode, result: Reply<T>) -> Reply<Option<T>> {
    match result {
        Err(Error::Refused(given, _)) if given == status => Ok(None),
        result => result.map(Some),
    }
}

/// Turns "not found" into `None`.
pub(crate) fn found<T>(result: Reply<T>) -> Reply<Option<T>> {
    unless(StatusCode::NOT_FOUND, result)
}

fn filter(key: &str, values: &[&str]) -> String {
    format!("filters={}", escape(&json!({key: values}).to_string()))
}

/// Containers and volumes.
impl Docker {
    pub(crate) async fn info(&self) -> Reply<Info> {
        self.get("/info").await
    }

    /// The newest comes first.
    pub(crate) async fn running_containers(&self) -> Reply<Vec<Container>> {
        self.get("/containers/json").await
    }

    pub(crate) async fn all_containers(&self) -> Reply<Vec<Container>> {
        self.get("/containers/json?all=true").await
    }

    /// The containers that have `volume`, running or not.
    pub(crate) async fn containers_with(&self, volume: &str) -> Reply<Vec<Container>> {
        let filter = filter("volume", &[volume]);
        self.get(&format!("/containers/json?all=true&{filter}"))
            .await
    }

    /// `T` is [`models::Details`], or JSON for code that also reads the engine's files.
    pub(crate) async fn inspect_container<T: DeserializeOwned>(&self, id: &str) -> Reply<T> {
        self.get(&format!("/containers/{id}/json")).await
    }

    pub(crate) async fn start_container(&self, id: &str) -> Reply<()> {
        self.post(&format!("/containers/{id}/start")).await
    }

    pub(crate) async fn restart_container(&self, id: &str) -> Reply<()> {
        self.post(&format!("/containers/{id}/restart")).await
    }

    /// Kills a container, unless it has already stopped. No restart policy follows a kill.
    pub(crate) async fn kill_container(&self, id: &str) -> Reply<()> {
        let killed = self.post(&format!("/containers/{id}/kill")).await;
        found(unless(StatusCode::CONFLICT, killed)).map(drop)
    }

    /// Stops a container gracefully. No restart policy follows.
    pub(crate) async fn stop_container(&self, id: &str) -> Reply<()> {
        found(self.post(&format!("/containers/{id}/stop")).await).map(drop)
    }

    /// Kills a container if it runs, and removes it if it exists.
    pub(crate) async fn discard_container(&self, id: &str) -> Reply<()> {
        found(self.delete(&format!("/containers/{id}?force=true")).await).map(drop)
    }

    pub(crate) async fn remove_container(&self, id: &str) -> Reply<()> {
        self.delete(&format!("/containers/{id}")).await
    }

    /// The volumes of all drivers, or of one.
    pub(crate) async fn volumes(&self, driver: Option<&str>) -> Reply<Vec<Volume>> {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        struct List {
            volumes: Vec<Volume>,
        }
        let filter = driver.map_or_else(String::new, |it| filter("driver", &[it]));
        let list: List = self.get(&format!("/volumes?{filter}")).await?;
        Ok(list.volumes)
    }

    pub(crate) async fn volume(&self, name: &str) -> Reply<Volume> {
        self.get(&format!("/volumes/{}", escape(name))).await
    }

    pub(crate) async fn create_local_volume(&self, name: &str) -> Reply<()> {
        let request = json!({"Name": name, "Driver": "local"});
        self.post_json("/volumes/create", &request).await
    }

    pub(crate) async fn remove_volume(&self, name: &str) -> Reply<()> {
        self.delete(&format!("/volumes/{}", escape(name))).await
    }
}

/// The PolyFS plugin.
impl Docker {
    pub(crate) async fn plugin(&self) -> Reply<Plugin> {
        self.get(&format!("/plugins/{PLUGIN}/json")).await
    }

    pub(crate) async fn create_plugin(&self, archive: Vec<u8>) -> Reply<()> {
        let path = format!("/plugins/create?name={PLUGIN}");
        let body = Some(("application/x-tar", archive));
        self.send(Method::POST, &path, body).await.map(drop)
    }

    /// Without a timeout of its own, a plugin gets Docker's timeout for each kind of request.
    pub(crate) async fn enable_plugin(&self) -> Reply<()> {
        self.post(&format!("/plugins/{PLUGIN}/enable?timeout=0"))
            .await
    }

    /// By force, because Docker counts every volume as a use of the plugin, even if no container has it.
    pub(crate) async fn disable_plugin(&self) -> Reply<()> {
        self.post(&format!("/plugins/{PLUGIN}/disable?force=true"))
            .await
    }

    pub(crate) async fn remove_plugin(&self) -> Reply<()> {
        self.delete(&format!("/plugins/{PLUGIN}?force=true")).await
    }
}

/// Swarm. These fail with the status 503 on any host but a manager.
impl Docker {
    pub(crate) async fn swarm(&self) -> Reply<Value> {
        self.get("/swarm").await
    }

    pub(crate) async fn nodes(&self) -> Reply<Vec<Node>> {
        self.get("/nodes").await
    }

    /// `T` is a list of [`models::Service`], or JSON for code that also reads the engine's files.
    pub(crate) async fn services<T: DeserializeOwned>(&self) -> Reply<T> {
        self.get("/services").await
    }

    pub(crate) async fn service<T: DeserializeOwned>(&self, name: &str) -> Reply<T> {
        self.get(&format!("/services/{}", escape(name))).await
    }

    /// Fails unless the service still has `version`.
    pub(crate) async fn update_service(&self, id: &str, version: u64, spec: &Value) -> Reply<()> {
        let path = format!("/services/{id}/update?version={version}");
        self.post_json(&path, spec).await
    }

    /// The tasks of these services, or all if there are none.
    pub(crate) async fn tasks(&self, services: &[&str]) -> Reply<Vec<Task>> {
        match services {
            [] => self.get("/tasks").await,
            _ => {
                let filter = filter("service", services);
                self.get(&format!("/tasks?{filter}")).await
            }
        }
    }

    /// A config has the fields of a secret.
    pub(crate) async fn config(&self, name: &str) -> Reply<Secret> {
        self.get(&format!("/configs/{name}")).await
    }

    pub(crate) async fn create_config(&self, spec: &Value) -> Reply<()> {
        self.post_json("/configs/create", spec).await
    }

    pub(crate) async fn secrets(&self) -> Reply<Vec<Secret>> {
        self.get("/secrets").await
    }

    /// Succeeds if the name is taken.
    pub(crate) async fn create_secret(&self, spec: &Value) -> Reply<()> {
        let created = self.post_json("/secrets/create", spec).await;
        unless(StatusCode::CONFLICT, created).map(drop)
    }

    pub(crate) async fn remove_secret(&self, id: &str) -> Reply<()> {
        self.delete(&format!("/secrets/{id}")).await
    }
}

#[cfg(test)]
mod tests {
    use super::models::{Details, Service};
    use super::*;

    #[tokio::test]
    async fn unknown_values_and_nulls_spoil_no_list() {
        let ours = json!({"Type": "volume", "Name": "db", "Driver": "polyfs:latest"});
        let odd = json!({"Id": "1", "State": "frozen", "Labels": null, "Names": null,
            "Ports": [{"Type": "quic", "PrivatePort": 70_000}], "Mounts": [{"Type": "new"}, ours]});
        let config = json!({"RestartPolicy": {"Name": "sometimes"}, "Mounts": null, "LogConfig": {"Type": "x"}});
        let service = json!({"Version": {"Index": u64::MAX}, "Spec": {"RollbackConfig": {"FailureAction": "rollback"}}});
        let task = json!({"Status": {"State": "new-state"}, "Spec": {"PluginSpec": {}}});
        let (_dir, docker) = fake::engine([
            ("/containers/json", json!([odd])),
            ("/containers/1/json", json!({"HostConfig": config})),
            ("/services", json!([service])),
            ("/tasks", json!([task])),
            ("/nodes", json!([{"Spec": {"Availability": "later"}}])),
            ("/secrets", json!(null)),
            ("/volumes", json!({"Volumes": null})),
        ])
        .await;
        let containers = docker.running_containers().await.unwrap();
        assert_eq!(containers[0].volumes(), ["db"]);
        let details: Details = docker.inspect_container("1").await.unwrap();
        assert_eq!(details.host_config.restart_policy.name, "sometimes");
        assert_eq!(docker.services::<Vec<Service>>().await.unwrap().len(), 1);
        assert_eq!(docker.tasks(&[]).await.unwrap().len(), 1);
        assert!(!docker.nodes().await.unwrap()[0].is_active());
        assert!(docker.secrets().await.unwrap().is_empty());
        assert!(docker.volumes(Some("local")).await.unwrap().is_empty());
        assert!(found(docker.plugin().await).unwrap().is_none());
    }
}

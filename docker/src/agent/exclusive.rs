//! Stops a running container that asks for an exclusive volume, and cannot have it.
//!
//! The plugin normally settles this before the start. This check covers a plugin whose process is of an earlier release,
//! or cannot read the engine's files.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use bollard::Docker;
use bollard::models::{ContainerInspectResponse, ContainerSummary};

use crate::engine::{self, found};
use crate::exclusive;
use crate::host_dir::HostDir;
use crate::options::imply_exclusive;

const INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn watch(docker: Docker, dir: HostDir) {
    let mut enforcer = Enforcer {
        docker,
        dir,
        checked: BTreeSet::new(),
    };
    let mut has_failed = false;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let result = enforcer.round().await;
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!("cannot check which volumes must be exclusive; retrying: {error:#}");
        }
        has_failed = result.is_err();
    }
}

struct Enforcer {
    docker: Docker,
    dir: HostDir,
    /// The running containers that have what they asked for.
    checked: BTreeSet<String>,
}

impl Enforcer {
    /// The engine lists the newest container first, so of several that share a volume, the oldest keeps it.
    async fn round(&mut self) -> Result<()> {
        let running = self.docker.list_containers(None).await?;
        let users: Vec<_> = running.iter().filter_map(User::of).collect();
        self.checked
            .retain(|id| users.iter().any(|user| user.id == *id));
        let mut result = Ok(());
        for user in &users {
            if !self.checked.contains(&user.id) {
                result = self.check(user, &users).await.and(result);
            }
        }
        result
    }

    async fn check(&mut self, user: &User, users: &[User]) -> Result<()> {
        let Some(details) = self.inspect_running(&user.id).await? else {
            return Ok(());
        };
        for volume in requested(&details).filter(|name| user.has(name)) {
            let mut obstacle = self.other_user(volume, user, users).await?;
            if obstacle.is_none() && exclusive::is_shared(&self.dir, volume).await? {
                obstacle = exclusive::convert(&self.dir, volume).await?;
            }
            if let Some(reason) = obstacle {
                let container = &user.id;
                tracing::error!(
                    container,
                    volume,
                    reason,
                    "volume cannot be made exclusive; stopping the container"
                );
                return engine::kill(&self.docker, container).await;
            }
        }
        self.checked.insert(user.id.clone());
        Ok(())
    }

    /// Unlike the list, this waits for a container that is releasing its volumes.
    async fn inspect_running(&self, id: &str) -> Result<Option<ContainerInspectResponse>> {
        let details = found(self.docker.inspect_container(id, None).await)?;
        Ok(details.filter(|details| {
            let state = details.state.as_ref();
            state.is_some_and(|state| state.pid.is_some_and(|pid| pid > 0))
        }))
    }

    /// Describes another container of this host that has the volume. The cluster sees only one mount for both.
    async fn other_user(
        &self,
        volume: &str,
        user: &User,
        users: &[User],
    ) -> Result<Option<String>> {
        for other in users {
            if other.id != user.id
                && other.has(volume)
                && self.inspect_running(&other.id).await?.is_some()
            {
                return Ok(Some(format!(
                    "container {:.12} on this host uses it",
                    other.id
                )));
            }
        }
        Ok(None)
    }
}

/// A container with PolyFS volumes.
struct User {
    id: String,
    volumes: Vec<String>,
}

impl User {
    fn of(container: &ContainerSummary) -> Option<Self> {
        let volumes = engine::volumes_of(container);
        let id = container.id.clone().filter(|_| !volumes.is_empty())?;
        Some(Self { id, volumes })
    }

    fn has(&self, volume: &str) -> bool {
        self.volumes.iter().any(|name| name == volume)
    }
}

/// The volumes for which a container has the option.
fn requested(container: &ContainerInspectResponse) -> impl Iterator<Item = &str> {
    let config = container.host_config.iter();
    let mounts = config.flat_map(|config| config.mounts.iter().flatten());
    mounts.filter_map(|mount| {
        let driver = mount.volume_options.as_ref()?.driver_config.as_ref()?;
        let options = driver.options.as_ref()?;
        let is_requested = imply_exclusive(|key| options.get(key).map(String::as_str));
        mount.source.as_deref().filter(|_| is_requested)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_container_asks_through_the_options_of_its_mounts() {
        let mount = |name, options| json!({"Source": name, "VolumeOptions": {"DriverConfig": {"Options": options}}});
        let mounts = [
            mount("db", json!({"exclusive": "true", "size": "1G"})),
            mount("off", json!({"exclusive": "false"})),
            mount("web", json!({"size": "1G"})),
            json!({"Source": "plain"}),
        ];
        let container = serde_json::from_value(json!({"HostConfig": {"Mounts": mounts}})).unwrap();
        assert!(requested(&container).eq(["db"]));
    }
}

//! Stops a running container that asks for an exclusive volume, and cannot have it.
//!
//! The plugin normally settles this before the start. This check covers a plugin whose process is of an earlier release,
//! or cannot read the engine's files.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use polyfs_supervisor::checks::Checks;

use crate::engine::models::{Container, Details};
use crate::engine::{Docker, found};
use crate::exclusive;
use crate::host_dir::HostDir;
use crate::options::imply_exclusive;

const INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn watch(docker: Docker, dir: HostDir, checks: Checks) {
    let mut enforcer = Enforcer {
        docker,
        dir,
        checked: BTreeSet::new(),
    };
    loop {
        tokio::time::sleep(INTERVAL).await;
        let result = enforcer.round().await;
        checks.record("check which volumes must be exclusive", &result);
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
        let running = self.docker.running_containers().await?;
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
                return Ok(self.docker.kill_container(container).await?);
            }
        }
        self.checked.insert(user.id.clone());
        Ok(())
    }

    /// Unlike the list, this waits for a container that is releasing its volumes.
    async fn inspect_running(&self, id: &str) -> Result<Option<Details>> {
        let details = found(self.docker.inspect_container::<Details>(id).await)?;
        Ok(details.filter(|it| it.state.pid > 0))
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

/// A container that can write to PolyFS volumes.
struct User {
    id: String,
    volumes: Vec<String>,
}

impl User {
    fn of(container: &Container) -> Option<Self> {
        let (id, volumes) = (container.id.clone(), container.writable_volumes());
        (!volumes.is_empty()).then_some(Self { id, volumes })
    }

    fn has(&self, volume: &str) -> bool {
        self.volumes.iter().any(|name| name == volume)
    }
}

/// The volumes for which a container has the option.
fn requested(container: &Details) -> impl Iterator<Item = &str> {
    container.host_config.mounts.iter().filter_map(|mount| {
        let options = &mount.volume_options.driver_config.options;
        let is_requested = imply_exclusive(|key| options.get(key).map(String::as_str));
        is_requested.then_some(mount.source.as_str())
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

//! The fields of the engine's objects that PolyFS reads.
//!
//! A list holds other users' objects too, and one that does not decode would fail all of it. So each field has a default,
//! and states are strings: the engine returns values that its documentation lacks.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{PLUGIN, TASK_LABEL};

type Strings = BTreeMap<String, String>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Info {
    pub(crate) name: String,
    pub(crate) docker_root_dir: String,
    pub(crate) labels: Vec<String>,
    pub(crate) swarm: SwarmInfo,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub(crate) node_id: String,
    pub(crate) node_addr: String,
    pub(crate) local_node_state: String,
    #[serde(rename = "ControlAvailable")]
    pub(crate) is_manager: bool,
    pub(crate) remote_managers: Vec<Peer>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Peer {
    #[serde(rename = "NodeID")]
    pub(crate) node_id: String,
    pub(crate) addr: String,
}

/// A container in a list.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Container {
    pub(crate) id: String,
    pub(crate) names: Vec<String>,
    pub(crate) command: String,
    pub(crate) state: String,
    pub(crate) labels: Strings,
    pub(crate) mounts: Vec<MountPoint>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct MountPoint {
    pub(crate) name: String,
    pub(crate) driver: String,
    #[serde(rename = "RW")]
    pub(crate) is_writable: bool,
}

/// An inspected container.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Details {
    pub(crate) args: Vec<String>,
    pub(crate) config: Config,
    pub(crate) state: State,
    pub(crate) host_config: HostConfig,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Config {
    pub(crate) env: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct State {
    pub(crate) running: bool,
    pub(crate) pid: i32,
    pub(crate) error: String,
    pub(crate) started_at: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct HostConfig {
    pub(crate) restart_policy: RestartPolicy,
    pub(crate) mounts: Vec<Mount>,
}

/// A container's has a name, and a task's a condition.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct RestartPolicy {
    pub(crate) name: String,
    pub(crate) condition: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Mount {
    pub(crate) source: String,
    pub(crate) volume_options: VolumeOptions,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct VolumeOptions {
    pub(crate) driver_config: DriverConfig,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct DriverConfig {
    pub(crate) options: Strings,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) driver: String,
    pub(crate) mountpoint: String,
    pub(crate) labels: Strings,
    pub(crate) options: Strings,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Plugin {
    pub(crate) id: String,
    pub(crate) enabled: bool,
    pub(crate) settings: PluginSettings,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct PluginSettings {
    pub(crate) mounts: Vec<Mount>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Node {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) description: NodeDescription,
    pub(crate) spec: NodeSpec,
    pub(crate) status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct NodeDescription {
    pub(crate) hostname: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct NodeSpec {
    pub(crate) availability: String,
    pub(crate) labels: Strings,
}

/// That of a node, a task or a service's update.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Status {
    pub(crate) state: String,
    pub(crate) addr: String,
    pub(crate) err: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Service {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) version: Version,
    pub(crate) spec: ServiceSpec,
    pub(crate) update_status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Version {
    pub(crate) index: u64,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ServiceSpec {
    pub(crate) name: String,
    pub(crate) mode: Mode,
    pub(crate) task_template: TaskSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Mode {
    pub(crate) replicated: Replicated,
    pub(crate) replicated_job: Option<IgnoredAny>,
    pub(crate) global_job: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Replicated {
    pub(crate) replicas: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Task {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    #[serde(rename = "NodeID")]
    pub(crate) node_id: String,
    #[serde(rename = "ServiceID")]
    pub(crate) service_id: String,
    pub(crate) created_at: String,
    pub(crate) desired_state: String,
    pub(crate) spec: TaskSpec,
    pub(crate) status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct TaskSpec {
    pub(crate) container_spec: ContainerSpec,
    pub(crate) restart_policy: RestartPolicy,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ContainerSpec {
    pub(crate) args: Vec<String>,
    pub(crate) env: Vec<String>,
    pub(crate) secrets: Vec<SecretReference>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct SecretReference {
    #[serde(rename = "SecretID")]
    pub(crate) secret_id: String,
    pub(crate) secret_name: String,
    pub(crate) file: Named,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Secret {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) spec: Named,
}

/// The specification of a secret, or its file in a container.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Named {
    pub(crate) name: String,
    pub(crate) labels: Strings,
}

impl Info {
    /// `None` if the engine is not in a swarm.
    pub(crate) fn swarm(&self) -> Option<&SwarmInfo> {
        let is_outside = matches!(self.swarm.local_node_state.as_str(), "" | "inactive");
        (!is_outside).then_some(&self.swarm)
    }
}

impl Container {
    pub(crate) fn name(&self) -> &str {
        let first = self.names.first();
        first.map_or("", |name| name.trim_start_matches('/'))
    }

    /// Whether Swarm replaces the container when it fails.
    pub(crate) fn is_task(&self) -> bool {
        self.labels.contains_key(TASK_LABEL)
    }

    pub(crate) fn is_agent(&self) -> bool {
        self.command.contains("polyfs docker agent")
    }

    /// The names of its PolyFS volumes.
    pub(crate) fn volumes(&self) -> Vec<String> {
        self.our_mounts().map(|it| it.name.clone()).collect()
    }

    /// Those of [`Self::volumes`] that it can write to.
    pub(crate) fn writable_volumes(&self) -> Vec<String> {
        let writable = self.our_mounts().filter(|it| it.is_writable);
        writable.map(|it| it.name.clone()).collect()
    }

    fn our_mounts(&self) -> impl Iterator<Item = &MountPoint> {
        let mounts = self.mounts.iter();
        mounts.filter(|it| it.driver.trim_end_matches(":latest") == PLUGIN)
    }
}

impl Plugin {
    /// The host directory, as the host sees it.
    pub(crate) fn host_dir(&self) -> Option<&str> {
        Some(&self.settings.mounts.first()?.source)
    }
}

impl Node {
    /// Whether it is neither drained nor paused.
    pub(crate) fn is_active(&self) -> bool {
        self.spec.availability == "active"
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.status.state == "ready"
    }
}

impl Task {
    pub(crate) fn is_running(&self) -> bool {
        self.status.state == "running"
    }

    pub(crate) fn is_starting(&self) -> bool {
        self.status.state == "starting"
    }
}

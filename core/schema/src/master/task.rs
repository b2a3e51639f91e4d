//! The claims of containers on shared volumes, by which a task fences the one that it replaces (P23). Level 11.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{SessionId, VolumeId};

/// The environment variable in which a mount receives its [`MountId`], in decimal.
pub const MOUNT_ID_VARIABLE: &str = "POLYFS_MOUNT_ID";

/// A random number that names a mount through all its sessions and workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MountId(pub u64);

/// The place in a Swarm service that one task fills at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// The service's name, which a redeployed stack keeps.
    pub service: String,
    /// The service's ID.
    pub service_id: String,
    /// The slot's number, or the node's ID in a global service.
    pub index: String,
}

/// A container that can write to a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// The container's ID.
    pub container: String,
    /// The container's name.
    pub name: String,
    /// The name of its host.
    pub host: String,
    /// The name of its image, without a digest.
    pub image: String,
    /// The ID of its image.
    pub image_id: String,
    /// When it was created, since the Unix epoch on its host's clock.
    pub created_ms: u64,
    /// `None` unless Swarm runs it.
    pub slot: Option<Slot>,
    /// PostgreSQL's data directory, relative to the volume's root, if the container names one there.
    pub data_dir: Option<String>,
    /// Whether it runs, or is about to run, PostgreSQL's server in that directory.
    pub is_postgres: bool,
}

/// A task, as the master records it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskClaim {
    /// The container.
    pub task: Task,
    /// If it was replaced, the last session in which it could write.
    pub replaced_in: Option<SessionId>,
}

/// The claims of one mount's containers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountClaims {
    /// The mounted volume.
    pub volume: VolumeId,
    /// The last session that the mount has attended with.
    pub session: SessionId,
    /// At most one for each container.
    pub claims: Vec<TaskClaim>,
}

/// A service that has a volume, as the managers of its swarm report it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Its ID.
    pub id: String,
    /// Whether an update or a rollback starts the new task before it stops the old one.
    pub starts_first: bool,
}

/// A request about claims. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskRequest {
    /// A mount names its new session, and uses it only after [`TaskReply::Replaced`].
    Attend {
        /// The sender.
        mount: MountId,
        /// Its session.
        session: SessionId,
    },
    /// Asks whether a container may start. Repeat it while the reply is [`TaskReply::Wait`].
    Claim {
        /// The mount that the container will use.
        mount: MountId,
        /// The container.
        task: Box<Task>,
        /// The time since the first attempt.
        waited: Duration,
    },
    /// Records a container that already runs. It replaces no other.
    Record(MountId, Box<Task>),
    /// Drops the claim of the container with this ID. It has stopped, and its writes are saved.
    Release(MountId, String),
    /// Replaces the services of the swarm with this ID.
    Services(String, Vec<Service>),
    /// Lists the tasks that may be running on the volume with this name.
    List(String),
}

/// The response to a [`TaskRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskReply {
    /// The request took effect. After a claim, the container may start.
    Done,
    /// The IDs of the mount's containers that it must fence.
    Replaced(Vec<String>),
    /// The claim waits for this task, or else for its mount to attend.
    Wait(Option<Box<Task>>),
    /// The container must not start, because this one runs PostgreSQL in its data directory.
    HeldByPostgres(Box<Task>),
    /// The container must not start, because a later task has its slot.
    Outdated,
    /// The response to [`TaskRequest::List`].
    Tasks(Vec<Task>),
    /// A text or a table exceeds its limit.
    TooLarge,
    /// The cluster is below feature level 11.
    Unsupported,
    /// The response to [`TaskRequest::List`] while the volume has a writable mount whose programs make no claims.
    Unlisted,
}

/// A change of the claims, in the master's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskEntry {
    /// See [`TaskRequest::Attend`].
    Attend(MountId, SessionId),
    /// Records a task that starts, unless it has a rival in neither list.
    Claim {
        /// Its mount.
        mount: MountId,
        /// The container.
        task: Box<Task>,
        /// The IDs of the rivals that it replaces.
        replaces: Vec<String>,
        /// The IDs of those that run beside it.
        joins: Vec<String>,
    },
    /// See [`TaskRequest::Record`].
    Record(MountId, Box<Task>),
    /// See [`TaskRequest::Release`].
    Release(MountId, String),
    /// See [`TaskRequest::Services`].
    Services(String, Vec<Service>),
}

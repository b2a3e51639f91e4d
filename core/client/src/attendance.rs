//! Learns under each new session which of the mount's containers were replaced, before the session is used (P23).

use alloc::string::String;
use alloc::vec::Vec;

use polyfs_schema::ids::SessionId;
use polyfs_schema::level::Level;
use polyfs_schema::task::{MountId, TaskRequest};

/// A mount's standing with the master's table of claims.
#[derive(Debug)]
pub(crate) struct Attendance {
    /// `None` unless a container engine uses the mount.
    pub(crate) mount: Option<MountId>,
    /// The session of the last response.
    attended: Option<SessionId>,
    /// The IDs of the containers in that response.
    replaced: Vec<String>,
}

/// The IDs of containers to fence, and of those that have stopped since they were fenced.
#[derive(Debug)]
pub(crate) struct Replacements {
    pub(crate) replaced: Vec<String>,
    pub(crate) released: Vec<String>,
}

impl Attendance {
    pub(crate) const fn new() -> Self {
        Self {
            mount: None,
            attended: None,
            replaced: Vec::new(),
        }
    }

    /// Whether the mount may send requests under `session`.
    pub(crate) fn permits(&self, level: Level, session: SessionId) -> bool {
        self.mount.is_none() || level < Level::TASK_CLAIMS || self.attended == Some(session)
    }

    /// The request that is due. It is repeated with each renewal while a container is fenced, since that may start again.
    pub(crate) fn request(
        &self,
        level: Level,
        session: SessionId,
        renews: bool,
    ) -> Option<TaskRequest> {
        let is_due = !self.permits(level, session) || renews && !self.replaced.is_empty();
        let mount = self.mount.filter(|_| is_due)?;
        Some(TaskRequest::Attend { mount, session })
    }

    pub(crate) fn on_response(
        &mut self,
        session: SessionId,
        replaced: Vec<String>,
    ) -> Replacements {
        self.attended = Some(session);
        let mut released = core::mem::replace(&mut self.replaced, replaced.clone());
        released.retain(|it| !replaced.contains(it));
        Replacements { replaced, released }
    }
}

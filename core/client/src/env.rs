//! The environment of the client's parts: time, randomness, settings, the era and output.

use alloc::collections::VecDeque;
use alloc::string::String;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Level;
use polyfs_schema::time::Now;
use polyfs_schema::vfs::CallContext;
use polyfs_schema::volume::VolumeSettings;

use super::deadlines::Deadlines;
use super::diagnosis::Causes;
use super::era::MountEra;
use super::ids::RequestId;
use super::links::LinkEstimates;
use super::notices::Notice;
use super::rng::Rng;
use super::timers::Timers;
use crate::port::{CallId, MessageId, Output};

/// A mount's settings.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The volume to mount.
    pub volume: String,
    /// Changes are refused with `ReadOnly`.
    pub read_only: bool,
    /// The limit on buffered dirty bytes, beyond which writers wait. One write is always accepted, and files with little
    /// unsaved data may add an eighth.
    pub write_back_bytes_max: usize,
}

/// The clock, settings and output queues that all parts share.
#[derive(Debug)]
pub(super) struct Env {
    pub(super) config: ClientConfig,
    pub(super) now: Now,
    /// The feature level that the cluster is known to have reached.
    pub(super) level: Level,
    /// See [`Client::minimise_idle_traffic`](crate::Client::minimise_idle_traffic).
    pub(super) minimises_idle_traffic: bool,
    /// The ID of the mounted volume, once its root's attributes have been read.
    pub(super) volume: Option<VolumeId>,
    pub(super) volume_settings: VolumeSettings,
    /// Whether the timeout comes from `volume_settings`.
    pub(super) follows_volume_timeout: bool,
    /// See [`Client::force_deferred_metadata`](crate::Client::force_deferred_metadata).
    pub(super) forces_deferral: bool,
    /// Requests wait until the mount knows which of its programs were replaced during an absence (P22).
    pub(super) awaits_takeover_check: bool,
    /// The mount outlives this process, so nothing that close(2) has acknowledged may be only in its memory.
    pub(super) has_keeper: bool,
    /// In a [rescuer](crate::Client::rescuer), how many processes have taken its queue over. Otherwise 0.
    pub(super) rescues: u32,
    pub(super) era: MountEra,
    pub(super) rng: Rng,
    pub(super) out: VecDeque<Output>,
    pub(super) notices: VecDeque<Notice>,
    pub(super) causes: Causes,
    pub(super) links: LinkEstimates,
    pub(super) timers: Timers,
    pub(super) deadlines: Deadlines,
    /// The contexts of running calls, where they differ from the default.
    pub(super) contexts: SortedMap<CallId, CallContext>,
    /// Requests and messages are numbered in one sequence.
    last_id: u64,
}

impl Env {
    pub(super) fn new(config: ClientConfig, seed: u64, now: Now) -> Self {
        Self {
            config,
            now,
            level: Level::BASE,
            minimises_idle_traffic: false,
            volume: None,
            volume_settings: VolumeSettings::default(),
            follows_volume_timeout: false,
            forces_deferral: false,
            awaits_takeover_check: false,
            has_keeper: false,
            rescues: 0,
            era: MountEra::default(),
            rng: Rng::new(seed),
            out: VecDeque::new(),
            notices: VecDeque::new(),
            causes: Causes::default(),
            links: LinkEstimates::default(),
            timers: Timers::default(),
            deadlines: Deadlines::default(),
            contexts: SortedMap::new(),
            last_id: 0,
        }
    }

    pub(super) const fn is_rescuer(&self) -> bool {
        self.rescues > 0
    }

    pub(super) fn context(&self, id: CallId) -> CallContext {
        self.contexts.get(&id).copied().unwrap_or_default()
    }

    pub(super) const fn next_request(&mut self) -> RequestId {
        self.last_id += 1;
        RequestId(self.last_id)
    }

    pub(super) const fn next_message(&mut self) -> MessageId {
        self.last_id += 1;
        MessageId(self.last_id)
    }

    /// No message sent so far has a higher ID.
    pub(super) const fn last_message(&self) -> MessageId {
        MessageId(self.last_id)
    }

    /// Continues a predecessor's numbering, so that its late responses match nothing.
    pub(super) const fn continue_after(&mut self, last: MessageId) {
        self.last_id = last.0;
    }
}

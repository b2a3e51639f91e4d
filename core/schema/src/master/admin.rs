//! Admin requests to the master and their responses.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::messages::{Action, Cause, CodedReason};
use crate::time::Timestamp;

/// An admin query or command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Lists all settings.
    Settings,
    /// Lists the master's recent events.
    Events,
    /// Changes the cluster.
    Order(Order),
    /// A request about volumes. Level 4.
    Volume(crate::volume::VolumeRequest),
    /// A token request. Level 4.
    Token(crate::security::TokenRequest),
    /// A request about mirrors. Level 6.
    Mirror(crate::mirror::MirrorRequest),
    /// A request about snapshots. Level 6.
    Snapshot(crate::snapshot::SnapshotRequest),
    /// A request about hosts. Level 8.
    Host(crate::host::HostRequest),
    /// Replaces a node's tags. The response is [`Answer::Done`] or [`Answer::Refused`]. Level 9.
    SetTags(crate::placement::TagReport),
    /// Lists the tags of nodes and the placement of volumes. Level 9.
    Placement,
    /// [`Self::Order`], whose response is [`Answer::TypedOutcome`]. Level 10.
    TypedOrder(Order),
    /// Lists the redundancy that a policy gives up, as the warnings of [`Answer::TypedOutcome`]. Level 10.
    PolicyWarnings(crate::pool::Policy),
    /// Lists the copy-only nodes. Level 10.
    CopyOnlyNodes,
    /// A request about the webhook. Level 11.
    Webhook(crate::webhook::WebhookRequest),
    /// Lists the witnesses. Level 11.
    Witnesses,
}

/// An idempotent admin command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Order {
    /// Moves all replicas off a node.
    Drain {
        /// The node to drain.
        node: NodeId,
        /// Proceed even if this reduces redundancy.
        force: bool,
    },
    /// Allows a drained node to hold replicas again.
    Undrain {
        /// The affected node.
        node: NodeId,
    },
    /// Removes a node permanently.
    Remove {
        /// The node to remove.
        node: NodeId,
        /// Proceed even if replicas or data are lost.
        force: bool,
    },
    /// Changes a cluster setting.
    Set {
        /// The setting's name.
        name: String,
        /// The new value.
        value: String,
    },
    /// Marks an unreachable node dead without waiting for `dead_after`. Its next heartbeat undoes that. Level 10.
    MarkDead {
        /// The unreachable node.
        node: NodeId,
    },
}

/// The response to an admin request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// All settings.
    Settings(Vec<SettingLine>),
    /// Recent events, oldest first.
    Events(Vec<Event>),
    /// The command took effect.
    Done {
        /// Warnings, and any loss caused by forcing the command: released texts of [`RefusalReason`](crate::messages::RefusalReason).
        losses: Vec<String>,
    },
    /// Nothing was changed, for this reason.
    Refused(String),
    /// The response to [`Request::Volume`].
    Volume(crate::volume::VolumeReply),
    /// The response to [`Request::Token`].
    Token(crate::security::TokenResponse),
    /// The response to [`Request::Mirror`].
    Mirror(crate::mirror::MirrorReply),
    /// The response to [`Request::Snapshot`].
    Snapshot(crate::snapshot::SnapshotReply),
    /// The response to [`Request::Host`].
    Host(crate::host::HostReply),
    /// The response to [`Request::Placement`].
    Placement(crate::placement::PlacementStatus),
    /// The response to [`Request::TypedOrder`]: the warnings of a command that took effect, or the reasons for its refusal.
    TypedOutcome(Result<Vec<CodedReason>, Vec<CodedReason>>),
    /// The response to [`Request::CopyOnlyNodes`].
    CopyOnlyNodes(Vec<NodeId>),
    /// The response to [`Request::Webhook`], with the node that gives it.
    Webhook(NodeId, Box<crate::webhook::Webhook>),
    /// The response to [`Request::Witnesses`].
    Witnesses(Vec<NodeId>),
}

/// The category of an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Topic {
    /// A node joined, died or returned, or the feature level rose.
    Node,
    /// An operator ran an admin command.
    Operator,
    /// A region was split.
    Split,
    /// A replica moved to another node.
    Move,
    /// A missing replica was replaced.
    Repair,
    /// Leadership was transferred.
    Leader,
}

/// An entry in the master's event log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// The master's wall-clock time.
    pub at: Timestamp,
    /// The category of an event.
    pub topic: Topic,
    /// The released text of an [`Action`].
    pub what: String,
    /// The released text of a [`Cause`].
    pub why: String,
    /// The number of similar events in the following minute.
    pub more: u32,
}

impl Event {
    /// What happened.
    #[must_use]
    pub fn action(&self) -> Action {
        Action::decode(&self.what)
    }

    /// Why it happened.
    #[must_use]
    pub fn cause(&self) -> Cause {
        Cause::decode(&self.why)
    }
}

/// A setting, formatted for display.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SettingLine {
    /// The setting's name.
    pub name: String,
    /// The effective value.
    pub value: String,
    /// The default value.
    pub default: String,
    /// A description of the setting.
    pub help: String,
}

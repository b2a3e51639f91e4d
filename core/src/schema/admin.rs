//! What an operator asks of the master, and what it answers.
//!
//! Owns the vocabulary. Whether an order may be carried out is the [`controller`](super::controller)'s to say.

use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::ids::NodeId;
use super::time::Timestamp;

/// A question or an order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// All settings.
    Settings,
    /// What the master did lately.
    Events,
    /// A change.
    Order(Order),
}

/// A change that an operator wants. Given twice, it does no more than once.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Order {
    /// Move everything off a node.
    Drain {
        /// Which.
        node: NodeId,
        /// Even if copies are lost by it.
        force: bool,
    },
    /// Let a node hold replicas again.
    Undrain {
        /// Which.
        node: NodeId,
    },
    /// Forget a node for good.
    Remove {
        /// Which.
        node: NodeId,
        /// Even if copies or data are lost by it.
        force: bool,
    },
    /// Change a setting.
    Set {
        /// Which.
        name: String,
        /// To what.
        value: String,
    },
}

/// The master's answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// All settings.
    Settings(Vec<SettingLine>),
    /// The oldest first.
    Events(Vec<Event>),
    /// The order holds.
    Done {
        /// What is lost because it was forced, and warnings, in sentences.
        losses: Vec<String>,
    },
    /// Nothing was changed, for this reason.
    Refused(String),
}

/// What an event is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Topic {
    /// A node joins, dies or returns; or all of them know a new feature level.
    Node,
    /// Somebody gave an order.
    Operator,
    /// A region is cut.
    Split,
    /// A replica goes to another node.
    Move,
    /// A group gets a copy that it lacks.
    Repair,
    /// A leader hands over.
    Leader,
}

/// Something that the master did.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// When, by the master's clock.
    pub at: Timestamp,
    /// What it is about.
    pub topic: Topic,
    /// What.
    pub what: String,
    /// Why.
    pub why: String,
    /// How many more like it followed within a minute.
    pub more: u32,
}

/// One setting, as it is shown.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SettingLine {
    /// Its name.
    pub name: String,
    /// What holds.
    pub value: String,
    /// What holds unless it is set.
    pub default: String,
    /// What it does.
    pub help: String,
}

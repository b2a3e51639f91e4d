//! Applies one event of a history to a tree, including calls that took effect only in part.
//!
//! Whole calls are implemented in [`super`].

use polyfs_schema::vfs::Call;

use super::Tree;
use super::calls::subject;
use super::expected::Expected;
use super::node::Node;
use crate::history::{ClientId, Event, Kind};

impl Tree {
    /// The tree after one event of a history, if the event is possible in this state.
    #[must_use]
    pub fn after(&self, event: &Event) -> Option<Self> {
        match event.kind {
            Kind::Call => {
                let outcome = event.ended.as_ref().map(|(_, outcome)| outcome);
                self.step(event.client, &event.call, outcome)
            }
            Kind::Named => {
                let outcome = event.ended.as_ref().map(|(_, outcome)| outcome);
                let after = self.step_as(event.client, &event.call, outcome, Expected::names);
                after.or_else(|| self.is_there_already(event).then(|| self.clone()))
            }
            Kind::WithinSize => self.step_within_size(event.client, &event.call),
            Kind::Cut => {
                let mut after = self.clone();
                let node = subject(&event.call).and_then(|ino| after.nodes.get_mut(&ino));
                node.map(|node| node.resize(0))?;
                Some(after)
            }
            Kind::Lost => {
                let mut after = self.clone();
                let node = subject(&event.call).and_then(|ino| after.nodes.get_mut(&ino));
                node.into_iter().for_each(Node::lose);
                Some(after)
            }
        }
    }

    /// The kernel looks up the two names of a rename in turn. If another client moves the file in between, both resolve
    /// to it, and the rename does nothing (rename(2)).
    fn is_there_already(&self, event: &Event) -> bool {
        match (&event.call, &event.ended) {
            (
                Call::Rename {
                    to_dir, to_name, ..
                },
                Some((_, Ok(_))),
            ) => self.find(*to_dir, to_name).is_ok(),
            _ => false,
        }
    }

    /// Applies the part of a content change that lies within the file's size, as left by a mount that crashes between
    /// committing the data and the size (P9). `None` if there is no such part.
    fn step_within_size(&self, client: ClientId, call: &Call) -> Option<Self> {
        let size = self.nodes.get(&subject(call)?)?.content.len();
        let mut after = self.clone();
        after.carry_out(client, call, None).ok()?;
        let node = after.nodes.get_mut(&subject(call)?)?;
        if node.content.len() == size {
            // The part would be the whole call.
            return None;
        }
        node.content.resize(size);
        Some(after)
    }
}

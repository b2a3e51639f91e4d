//! Questions whose region has another leader, or was split: they go where they belong without waiting for their time.
//!
//! Owns which are asked again at once. What the map and the leaders are is decided elsewhere.

use alloc::vec::Vec;

use super::{Flight, QuestionId};
use crate::client::Client;
use crate::ids::{Epoch, GroupId, NodeId};
use crate::place::Places;
use crate::planted;
use crate::request::Space;

/// So often a question follows a mended map without a pause.
const REDIRECTS_MAX: u32 = 8;

impl Client {
    /// A region is led by `node` now: what pauses or waits for another node's answer goes there.
    pub(in super::super) fn hurry(&mut self, group: GroupId, node: NodeId) {
        let mut hurried = Vec::new();
        for (id, question) in &mut self.questions.open {
            let line = self.regions.find(question.space, question.place);
            let last = question.tries.messages.last();
            let flight = last.and_then(|message| self.questions.flights.get(message));
            let elsewhere = flight.is_none_or(|flight| flight.node != node);
            if line.is_some_and(|line| line.group == group)
                && (question.tries.attempt > 0 || question.tries.counted.is_some())
                && elsewhere
            {
                question.tries.failed = None;
                hurried.push(*id);
            }
        }
        for id in hurried {
            self.ask_again(id);
        }
    }

    fn ask_again(&mut self, id: QuestionId) {
        let questions = &self.questions;
        let waits = questions.parked.contains(&id)
            || questions.ready.contains(&id)
            || questions.crowded.values().any(|crowd| crowd.contains(&id));
        if !waits {
            self.repeat(id);
            self.questions.ready.push_back(id);
        }
    }

    /// A refusal has mended the map; it was of the question's `latest` message, or of an earlier one.
    pub(super) fn redirected(&mut self, id: QuestionId, latest: bool) {
        let question = self
            .questions
            .open
            .get_mut(&id)
            .expect("it was refused just now");
        if latest && question.tries.attempt < REDIRECTS_MAX {
            question.tries.attempt += 1;
            return self.questions.ready.push_back(id);
        }
        self.want_map();
        if latest {
            self.pause(id);
        }
    }

    /// These places of the meta regions have this epoch: no answer counts to what was asked there under an earlier one. It
    /// may bring a grant of which the new leader, who is about to be told all, would never hear (P8).
    pub(in super::super) fn outlive_flights(&mut self, epoch: Epoch, places: Places) {
        let open = &self.questions.open;
        let is_outlived = |flight: &Flight| {
            let question = open.get(&flight.question);
            flight.epoch < epoch
                && flight.places.overlap(places).is_some()
                && question.is_some_and(|question| question.space == Space::Meta)
                && !planted!("grant_outlives_split")
        };
        let flights = self
            .questions
            .flights
            .extract_if(.., |_, flight| is_outlived(flight));
        let awaited = flights.filter(|(message, flight)| {
            let tries = &open[&flight.question].tries;
            tries.counted.is_some() && tries.messages.last() == Some(message)
        });
        let awaited: Vec<QuestionId> = awaited.map(|(_, flight)| flight.question).collect();
        for id in awaited {
            self.ask_again(id);
        }
    }
}

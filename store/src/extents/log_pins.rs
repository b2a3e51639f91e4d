//! Which extents the unpurged log refers to.
//!
//! Holds one pin for each. An extent belongs to one record, so its reference is the key.

use polyfs_collections::SortedMap;

use super::pin::Pin;
use crate::extent_ref::ExtentRef;

/// The pins of all log records.
#[derive(Debug, Default)]
pub struct LogPins {
    pins: SortedMap<ExtentRef, Pin>,
}

impl LogPins {
    /// Takes over the pins that opening the store returned.
    #[must_use]
    pub fn new(pins: Vec<Pin>) -> Self {
        Self {
            pins: pins.into_iter().map(|pin| (pin.extent(), pin)).collect(),
        }
    }

    /// Keeps the pin of a record that is being appended.
    pub fn hold(&mut self, pin: Pin) {
        self.pins.insert(pin.extent(), pin);
    }

    /// Drops the pins of records whose truncation or purge is *durable*. Any earlier, a crash could bring back a record
    /// whose extent has been reused (rule 3).
    pub fn release(&mut self, extents: &[ExtentRef]) {
        for extent in extents {
            self.pins.remove(extent);
        }
    }

    /// How many are held.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pins.len()
    }

    /// Whether none is held.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pins.is_empty()
    }
}

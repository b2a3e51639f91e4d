//! The master's event log: a bounded ring of its recent actions and their causes.
//!
//! It is part of the replicated state, so it survives a failover. No decision depends on it.

use alloc::collections::BTreeMap;
use core::time::Duration;

pub use polyfs_schema::admin::{Event, Topic};
use polyfs_schema::level::Level;

use crate::legacy::Rule;

/// The number of events that are kept.
pub const EVENTS_MAX: usize = 200;
/// A frequent event with the same topic and cause within this time is counted instead of recorded.
const COALESCE_WINDOW: Duration = Duration::from_secs(60);

/// Appends an event to the ring, which is keyed by sequence number.
pub(super) fn record(ring: &mut BTreeMap<u64, Event>, level: Level, event: Event) {
    let is_frequent = !matches!(event.topic, Topic::Node | Topic::Operator);
    let is_misdated =
        |old: &Event| Rule::ClockCorrection.holds_at(level) && old.at.is_far_after(event.at);
    let latest = ring.values_mut().rev().take_while(|old| !is_misdated(old));
    let mut recent = latest.take_while(|old| is_frequent && event.at < old.at + COALESCE_WINDOW);
    if let Some(like) = recent.find(|old| old.topic == event.topic && old.why == event.why) {
        like.more = like.more.saturating_add(event.more).saturating_add(1);
        return;
    }
    let next = ring.last_key_value().map_or(0, |(last, _)| last + 1);
    ring.insert(next, event);
    if ring.len() > EVENTS_MAX {
        ring.pop_first();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_schema::time::Timestamp;

    #[test]
    fn frequent_events_are_coalesced_and_the_oldest_are_dropped() {
        let event = |seconds, topic| Event {
            at: Timestamp { seconds, nanos: 0 },
            topic,
            what: "it".into(),
            why: "so".into(),
            more: 0,
        };
        let (mut ring, level) = (BTreeMap::new(), Level::BASE);
        // An event from a wrong clock absorbs none.
        record(&mut ring, level, event(9000, Topic::Move));
        (0..90).for_each(|second| record(&mut ring, level, event(second, Topic::Move)));
        assert!(ring.values().map(|event| event.more).eq([0, 59, 29]));
        (0..EVENTS_MAX).for_each(|_| record(&mut ring, level, event(90, Topic::Operator)));
        assert_eq!(ring.len(), EVENTS_MAX);
        assert!(ring.values().all(|event| event.topic == Topic::Operator));
    }
}

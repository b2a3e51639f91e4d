//! Reads the change logs of all regions and yields batches of paths.

use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::feed::{FeedQuery, FeedQueryKind, FeedReply, LoggedChange};
use polyfs_schema::ids::{ClusterId, VolumeId};
use polyfs_schema::place::Place;
use polyfs_schema::records::key;
use polyfs_schema::time::Timestamp;

use super::cursor::Cursor;
use super::event::Event;
use super::index::Index;

/// A round ends at about this many changes, even if the logs have more.
const CHANGES_MAX: usize = 200_000;
/// Rounds for which changes wait for the name of a directory. After that, the directory's own event covers them.
const HELD_ROUNDS_MAX: u32 = 5;

/// Why earlier changes are unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rescan {
    /// The consumer started without a cursor.
    NoCursor,
    /// A log was trimmed past the cursor, or stopped.
    Expired,
    /// The cursor belongs to another volume or cluster, as after a restore or a recovery.
    Replaced,
}

/// The result of one round over all regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// If set, the whole volume must be read now.
    pub rescan: Option<Rescan>,
    /// The changed paths. The changes of one directory entry are in order.
    pub events: Vec<Event>,
    /// Where to resume once the batch has been acted on.
    pub cursor: Cursor,
    /// Whether everything that was logged before the round has been delivered.
    pub is_current: bool,
}

#[derive(Debug)]
enum Stage {
    /// Starts the logs from this place on.
    Starting(Place, Rescan),
    /// Loads the index from this key on.
    Indexing(Vec<u8>),
    /// Has yet to read these regions in this round.
    Following(SortedSet<Place>),
}

/// A consumer of one volume's changes. Its driver sends [`Self::requests`] until [`Self::on_reply`] returns a batch,
/// pauses, and repeats.
#[derive(Debug)]
pub struct Consumer {
    stage: Stage,
    /// The position before `changes`.
    delivered: Cursor,
    /// The position after them.
    read: SortedMap<Place, Timestamp>,
    /// Each with its sort key and its time.
    changes: Vec<(Timestamp, Timestamp, LoggedChange)>,
    /// Each log's last sort key in `changes`. A key is the record's time, unless that would reorder its log.
    last_keys: SortedMap<Place, Timestamp>,
    held_rounds: u32,
    index: Index,
}

impl Consumer {
    /// Resumes at `cursor`, or starts at the present.
    #[must_use]
    pub fn new(cluster: ClusterId, volume: VolumeId, cursor: Option<Cursor>) -> Self {
        let (stage, positions) = match cursor {
            Some(it) if (it.cluster, it.volume) == (cluster, volume) => {
                (Stage::Indexing(Vec::new()), it.positions)
            }
            Some(_) => (
                Stage::Starting(Place(0), Rescan::Replaced),
                SortedMap::new(),
            ),
            None => (
                Stage::Starting(Place(0), Rescan::NoCursor),
                SortedMap::new(),
            ),
        };
        Self {
            stage,
            read: positions.clone(),
            delivered: Cursor {
                cluster,
                volume,
                positions,
            },
            changes: Vec::new(),
            last_keys: SortedMap::new(),
            held_rounds: 0,
            index: Index::default(),
        }
    }

    /// Follows the volume that now has the watched name. If it is another one, a rescan follows.
    pub fn set_volume(&mut self, volume: VolumeId) {
        if volume != self.delivered.volume {
            self.delivered.volume = volume;
            self.restart(Rescan::Replaced);
        }
    }

    fn restart(&mut self, cause: Rescan) {
        *self = Self::new(self.delivered.cluster, self.delivered.volume, None);
        self.stage = Stage::Starting(Place(0), cause);
    }

    /// The requests that await a reply. They may be sent in parallel, and repeated.
    #[must_use]
    pub fn requests(&self) -> Vec<FeedQuery> {
        let query = |place, kind| FeedQuery {
            volume: self.delivered.volume,
            place,
            kind,
        };
        match &self.stage {
            Stage::Starting(place, _) => vec![query(*place, FeedQueryKind::Start)],
            Stage::Indexing(from) => vec![query(
                key::place_of(from).unwrap_or(Place(0)),
                FeedQueryKind::Links(from.clone()),
            )],
            Stage::Following(regions) => regions
                .iter()
                .map(|it| query(*it, FeedQueryKind::Changes(self.read[it])))
                .collect(),
        }
    }

    /// Takes the reply to a request that was sent since the last batch. Duplicates are ignored.
    pub fn on_reply(&mut self, request: &FeedQuery, reply: FeedReply) -> Option<Batch> {
        if !self.requests().contains(request) {
            return None;
        }
        match (&mut self.stage, reply) {
            (&mut Stage::Starting(place, cause), FeedReply::Started { last, next }) => {
                self.read.insert(place, last);
                self.stage =
                    next.map_or(Stage::Indexing(Vec::new()), |it| Stage::Starting(it, cause));
                if next.is_none() {
                    self.delivered.positions = self.read.clone();
                    return Some(Batch {
                        rescan: Some(cause),
                        ..self.batch(Vec::new(), false)
                    });
                }
            }
            (Stage::Indexing(_), FeedReply::Links { links, root, next }) => {
                links.iter().for_each(|link| self.index.insert(link));
                self.index.root = self.index.root.or(root);
                self.stage = next.map_or_else(|| self.new_round(), Stage::Indexing);
            }
            (Stage::Following(regions), FeedReply::Changes { changes, is_last }) => {
                for (stamp, change) in changes {
                    let time = polyfs_schema::stamp::time_of(stamp);
                    let last = self.last_keys.get(&request.place);
                    let key = last.map_or(time, |it| it.next().max(time));
                    self.read.insert(request.place, stamp);
                    self.last_keys.insert(request.place, key);
                    if let LoggedChange::Split(children) = &change {
                        self.read.extend(children.iter().map(|it| (*it, stamp)));
                        self.last_keys.extend(children.iter().map(|it| (*it, key)));
                        regions.extend(children);
                    }
                    self.changes.push((key, time, change));
                }
                if is_last || self.changes.len() >= CHANGES_MAX {
                    regions.remove(&request.place);
                }
                if regions.is_empty() {
                    return self.finish_round();
                }
            }
            (_, _) => self.restart(Rescan::Expired),
        }
        None
    }

    fn new_round(&self) -> Stage {
        Stage::Following(self.read.keys().copied().collect())
    }

    fn finish_round(&mut self) -> Option<Batch> {
        self.stage = self.new_round();
        self.changes.compact_sort_by_key(|(key, ..)| *key);
        let Some(replayed) = self.index.replay(&self.changes) else {
            self.restart(Rescan::Expired);
            return None;
        };
        let is_current = self.changes.len() < CHANGES_MAX;
        if replayed.has_unresolved && is_current && self.held_rounds < HELD_ROUNDS_MAX {
            self.held_rounds += 1;
            return Some(self.batch(Vec::new(), false));
        }
        (self.changes, self.held_rounds) = (Vec::new(), 0);
        self.last_keys.clear();
        self.delivered.positions = self.read.clone();
        Some(self.batch(replayed.events, is_current))
    }

    fn batch(&self, events: Vec<Event>, is_current: bool) -> Batch {
        Batch {
            rescan: None,
            events,
            cursor: self.delivered.clone(),
            is_current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LoggedChange::{Content, Displaced, Linked, Unlinked};
    use alloc::format;
    use alloc::string::String;
    use polyfs_schema::attr::FileKind;
    use polyfs_schema::feed::Link;
    use polyfs_schema::place::Ino;

    /// Inode 1 is the root, and those below 10 are directories.
    fn link(dir: u64, name: &str, child: u64) -> Link {
        let kind = if child < 10 {
            FileKind::Directory
        } else {
            FileKind::Regular
        };
        Link {
            dir: Ino(dir),
            name: name.into(),
            child: Ino(child),
            kind,
        }
    }

    fn reply(consumer: &mut Consumer, reply: FeedReply) -> Option<Batch> {
        let request = consumer.requests().remove(0);
        consumer.on_reply(&request, reply)
    }

    fn start(consumer: &mut Consumer) -> Batch {
        reply(
            consumer,
            FeedReply::Started {
                last: Timestamp::default(),
                next: None,
            },
        )
        .unwrap()
    }

    fn indexed(links: Vec<Link>) -> Consumer {
        let mut consumer = Consumer::new(ClusterId(1), VolumeId(1), None);
        assert_eq!(start(&mut consumer).rescan, Some(Rescan::NoCursor));
        reply(
            &mut consumer,
            FeedReply::Links {
                links,
                root: Some(Ino(1)),
                next: None,
            },
        );
        consumer
    }

    fn round(consumer: &mut Consumer, changes: Vec<LoggedChange>) -> Vec<String> {
        let times =
            core::iter::successors(Some(consumer.read[&Place(0)].next()), |it| Some(it.next()));
        let batch = reply(
            consumer,
            FeedReply::Changes {
                changes: times.zip(changes).collect(),
                is_last: true,
            },
        );
        batch
            .unwrap()
            .events
            .iter()
            .map(|it| format!("{:?} {}", it.kind, it.path.escape_ascii()))
            .collect()
    }

    #[test]
    fn changes_older_than_the_index_get_the_paths_of_their_time() {
        let mut consumer = indexed(vec![link(1, "new", 2), link(2, "f", 10)]);
        let changes = vec![
            Content(Ino(10)),
            Unlinked(link(3, "g", 11)),
            Unlinked(link(2, "gone", 3)),
            Unlinked(link(1, "old", 2)),
            Linked(link(1, "new", 2)),
            Content(Ino(10)),
        ];
        assert_eq!(
            round(&mut consumer, changes),
            [
                "Modified old/f",
                "Removed old/gone/g",
                "Removed old/gone",
                "Removed old",
                "Created new",
                "Modified new/f"
            ]
        );
    }

    #[test]
    fn a_child_waits_for_its_directory_and_so_does_the_cursor() {
        let mut consumer = indexed(vec![]);
        let cursor = consumer.delivered.clone();
        assert!(round(&mut consumer, vec![Linked(link(2, "f", 10))]).is_empty());
        assert_eq!(consumer.delivered, cursor);
        assert_eq!(
            round(&mut consumer, vec![Linked(link(1, "d", 2))]),
            ["Created d/f", "Created d"]
        );
    }

    #[test]
    fn a_cycle_of_half_read_renames_delays_other_changes_only_briefly() {
        let mut consumer = indexed(vec![link(2, "b", 3), link(3, "a", 2)]);
        let mut events = round(
            &mut consumer,
            vec![Linked(link(2, "f", 10)), Linked(link(1, "g", 11))],
        );
        for _ in 0..HELD_ROUNDS_MAX {
            events.extend(round(&mut consumer, vec![]));
        }
        assert_eq!(events, ["Created g"]);
    }

    #[test]
    fn every_hard_link_is_reported_until_it_is_replaced() {
        let mut consumer = indexed(vec![link(1, "a", 10), link(1, "b", 10)]);
        assert_eq!(
            round(&mut consumer, vec![Content(Ino(10)); 2]),
            ["Modified a", "Modified b"]
        );
        let changes = vec![
            Displaced(link(1, "a", 10)),
            Linked(link(1, "a", 11)),
            Content(Ino(10)),
        ];
        assert_eq!(round(&mut consumer, changes), ["Created a", "Modified b"]);
    }

    #[test]
    fn a_gap_or_another_volume_requires_a_rescan() {
        let mut consumer = indexed(vec![]);
        assert_eq!(reply(&mut consumer, FeedReply::Gap), None);
        assert_eq!(start(&mut consumer).rescan, Some(Rescan::Expired));
        let mut recovered =
            Consumer::new(ClusterId(2), VolumeId(1), Some(consumer.delivered.clone()));
        assert_eq!(start(&mut recovered).rescan, Some(Rescan::Replaced));
        consumer.set_volume(VolumeId(2));
        assert_eq!(start(&mut consumer).rescan, Some(Rescan::Replaced));
    }

    #[test]
    fn events_keep_their_order_and_get_real_times_after_a_wrong_clock() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let changes = vec![
            (at(9000), Unlinked(link(1, "old", 10))),
            (
                polyfs_schema::stamp::in_generation(1, at(100)),
                Linked(link(1, "new", 11)),
            ),
        ];
        let mut consumer = indexed(vec![link(1, "new", 11)]);
        let is_last = true;
        let batch = reply(&mut consumer, FeedReply::Changes { changes, is_last });
        let times = Vec::from_iter(batch.unwrap().events.iter().map(|it| it.time));
        assert_eq!(times, [at(9000), at(100)]);
    }
}

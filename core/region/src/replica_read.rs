//! Reads that any replica serves from its applied state, without the leader or a read index (P8).
//!
//! The reader's lease excludes other writers, and its log position follows all earlier writes to the file. The file's
//! chunks are therefore the same in every state from that position on.
//!
//! A read at a snapshot needs no position: its data is the same in every state of a later era.

use bytes::Bytes;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::request::{Answer, DataReply, Request, RequestBody};
use polyfs_schema::security::Rights;
use polyfs_schema::snapshot::VolumeEra;

use super::authorize::{self, Verdict};
use super::query::{self, DataFound};
use super::record;
use super::snapshot::{era, old_pages};

/// The response that goes with the data.
pub const SERVED: Answer = Answer::Data(Ok(DataReply::Done));

/// Like [`respond`], but leaves sealed chunks to the leader, so that the response is always [`SERVED`].
///
/// # Errors
/// When the state cannot be read.
pub fn serve(
    state: &dyn KvRead,
    applied: (u64, u64),
    rights: Option<Rights>,
    request: &Request,
) -> Result<Option<Bytes>, KvError> {
    let found = respond(state, applied, rights, request)?;
    Ok(found.and_then(|(reply, bytes)| (reply == DataReply::Done).then_some(bytes)))
}

/// The reply to a request, or `None` if only the leader may respond. `state` includes the entry with this term and index.
/// `rights` are those of the sender's token.
///
/// # Errors
/// When the state cannot be read.
pub fn respond(
    state: &dyn KvRead,
    (term, index): (u64, u64),
    rights: Option<Rights>,
    request: &Request,
) -> Result<Option<(DataReply, Bytes)>, KvError> {
    if let Some(snapshot) = request.body.snapshot() {
        return serve_snapshot(state, snapshot, rights, request);
    }
    let (RequestBody::DataQuery(read), Some(position)) =
        (&request.body, request.body.read_position())
    else {
        return Ok(None);
    };
    // After a rollback, a later term may belong to a history that lacks the position.
    let has_applied = term == position.term && index >= position.index;
    if !has_applied {
        return Ok(None);
    }
    // A read that is retried after a split carries a position in another region's log.
    let is_this_log = position.group == request.header.group
        && position.epoch == request.header.epoch
        && position.epoch == record::descriptor(state)?.epoch;
    if !is_this_log {
        return Ok(None);
    }
    read_if_allowed(state, rights, request, || query::data(state, read))
}

fn serve_snapshot(
    state: &dyn KvRead,
    snapshot: VolumeEra,
    rights: Option<Rights>,
    request: &Request,
) -> Result<Option<(DataReply, Bytes)>, KvError> {
    let known = era::of(state, snapshot.volume)?;
    let is_complete = known.era > snapshot.era;
    match request.body.chunk_read() {
        Some(read)
            if is_complete
                && !known.is_removed(snapshot.era)
                && read.chunk.volume() == snapshot.volume =>
        {
            read_if_allowed(state, rights, request, || {
                old_pages::read(state, snapshot.era, &read)
            })
        }
        Some(_) | None => Ok(None),
    }
}

fn read_if_allowed(
    state: &dyn KvRead,
    rights: Option<Rights>,
    request: &Request,
    read: impl FnOnce() -> Result<DataFound, KvError>,
) -> Result<Option<(DataReply, Bytes)>, KvError> {
    if let Some(rights) = rights
        && authorize::check(state, rights, request)? != Verdict::Allow
    {
        return Ok(None);
    }
    Ok(match read()? {
        DataFound::Reply(reply, bytes) => Some((reply, bytes)),
        DataFound::RaiseFence { .. } | DataFound::Refused(_) | DataFound::Error(_) => None,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::mem::MemKv;
    use crate::{bootstrap, data};
    use polyfs_schema::command::Descriptor;
    use polyfs_schema::ids::{Epoch, Fence, GroupId, Renewal, SessionId, VolumeId};
    use polyfs_schema::place::{Ino, Places};
    use polyfs_schema::request::{
        Aside, ChunkName, ChunkRead, DataOp, DataQuery, Header, LogPosition, Space,
    };
    use polyfs_schema::snapshot::{Era, SnapshotList};
    use polyfs_schema::time::Timestamp;

    pub(crate) const CHUNK: ChunkName = ChunkName {
        ino: Ino(7),
        version: 2,
        number: 0,
    };
    pub(crate) const AT: LogPosition = LogPosition {
        group: GroupId(4),
        epoch: Epoch(2),
        term: 3,
        index: 9,
    };

    /// Whether a replica in epoch 2, whose chunk has fence 1, serves a read.
    fn serves(
        applied: (u64, u64),
        position: LogPosition,
        fence: u64,
        rights: Option<Rights>,
    ) -> bool {
        let (state, request) = replica_and_read(position, fence);
        let bytes = serve(&state, applied, rights, &request).unwrap();
        bytes.inspect(|bytes| assert_eq!(bytes, "data")).is_some()
    }

    pub(crate) fn replica_and_read(position: LogPosition, fence: u64) -> (MemKv, Request) {
        let mut state = MemKv::default();
        let descriptor = Descriptor {
            space: Space::Data,
            places: Places::ALL,
            epoch: AT.epoch,
        };
        bootstrap(&mut state, &descriptor, None).unwrap();
        let write = DataOp::Write {
            chunk: CHUNK,
            fence: Fence(1),
            offset: 0,
        };
        data::apply(&mut state, Timestamp::default(), &write, &"data".into()).unwrap();
        let header = Header {
            group: AT.group,
            epoch: position.epoch,
            session: SessionId(1),
            renewal: Renewal(1),
            slot: None,
            seen: Timestamp::default(),
            aside: Aside::default(),
        };
        let read = ChunkRead {
            chunk: CHUNK,
            fence: Fence(fence),
            offset: 0,
            len: 4,
            absent_is_hole: false,
        };
        let body = RequestBody::DataQuery(DataQuery::ReadAt {
            read,
            position: Some(position),
        });
        (state, Request { header, body })
    }

    #[test]
    fn any_replica_in_a_later_era_serves_a_snapshot() {
        let (mut state, mut request) = replica_and_read(AT, 0);
        let id = VolumeEra {
            volume: CHUNK.volume(),
            era: Era(0),
        };
        request.body = RequestBody::AtSnapshot(id, request.body.into());
        let served = |state: &MemKv, rights| serve(state, (0, 0), rights, &request).unwrap();
        assert_eq!(served(&state, None), None, "writes may be missing");
        let delete = DataOp::delete([CHUNK].into(), &[id.next()]);
        data::apply(&mut state, Timestamp::default(), &delete, &Bytes::new()).unwrap();
        assert_eq!(served(&state, None), Some("data".into()));
        assert_eq!(
            served(
                &state,
                Some(Rights {
                    volume: VolumeId(77),
                    read_only: true
                })
            ),
            None
        );
        let without_it = SnapshotList {
            until: Era(1),
            ..SnapshotList::default()
        };
        era::learn(&mut state, id.volume, &without_it).unwrap();
        assert_eq!(served(&state, None), None);
    }

    #[test]
    fn a_replica_serves_only_positions_that_it_has_applied() {
        let served =
            [(3, 9), (3, 10), (3, 8), (2, 10), (4, 10)].map(|applied| serves(applied, AT, 1, None));
        assert_eq!(served, [true, true, false, false, false]);
    }

    #[test]
    fn a_position_is_valid_only_in_its_region_and_epoch() {
        assert!(!serves(
            (3, 9),
            LogPosition {
                epoch: Epoch(1),
                ..AT
            },
            1,
            None
        ));
        assert!(!serves(
            (3, 9),
            LogPosition {
                group: GroupId(5),
                ..AT
            },
            1,
            None
        ));
    }

    #[test]
    fn another_fence_is_left_to_the_leader() {
        assert!(!serves((3, 9), AT, 0, None));
        assert!(!serves((3, 9), AT, 2, None));
    }

    #[test]
    fn a_token_reads_only_its_own_volume() {
        let token = |volume| {
            Some(Rights {
                volume,
                read_only: true,
            })
        };
        assert!(serves((3, 9), AT, 1, token(CHUNK.volume())));
        assert!(!serves((3, 9), AT, 1, token(VolumeId(77))));
    }
}

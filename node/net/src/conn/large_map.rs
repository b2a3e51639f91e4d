//! Moves a large region map into the payload of its response and back. Callers see only `MasterReply::Map`.

use bytes::Bytes;
use polyfs_schema::large_map::{PAGE_LINES, decode, encode};
use polyfs_schema::limits::FRAME_PAYLOAD_BYTES_MAX;
use polyfs_schema::master_rpc::MasterReply;

use crate::wire::{Refused, Reply};

/// The response to send.
pub(super) fn pack(body: Reply, payload: Bytes) -> (Reply, Bytes) {
    let Reply::Master(MasterReply::Map { version, lines }) = &body else {
        return (body, payload);
    };
    if lines.len() <= PAGE_LINES {
        return (body, payload);
    }
    let pages = encode(lines);
    if pages.len() > FRAME_PAYLOAD_BYTES_MAX {
        tracing::error!(
            regions = lines.len(),
            "cannot send the region map: it exceeds the frame size"
        );
        return (Reply::Refused(Refused::Overloaded), Bytes::new());
    }
    (Reply::LargeMap { version: *version }, pages.into())
}

/// Reverses [`pack`].
pub(super) fn unpack(body: Reply, payload: Bytes) -> (Reply, Bytes) {
    let Reply::LargeMap { version } = body else {
        return (body, payload);
    };
    match decode(&payload) {
        Ok(lines) => (
            Reply::Master(MasterReply::Map { version, lines }),
            Bytes::new(),
        ),
        Err(error) => {
            tracing::warn!(%error, "received an invalid region map");
            (Reply::Refused(Refused::Stopping), Bytes::new())
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::{Epoch, GroupId, NodeId, ReplicaId};
    use polyfs_schema::master_rpc::{RegionLine, ReplicaPlace};
    use polyfs_schema::place::Places;
    use polyfs_schema::request::Space;

    use super::*;
    use crate::frame::Prefix;
    use crate::wire::Message;

    fn map(regions: u32) -> Reply {
        let line = |nth: u32| RegionLine {
            group: GroupId(nth.into()),
            space: Space::Data,
            places: Places {
                start: nth << 10,
                end: (nth + 1) << 10,
            },
            epoch: Epoch(9),
            replicas: Vec::from([0, 1, 2].map(|it| ReplicaPlace {
                replica: ReplicaId(1_000_000 + it),
                node: NodeId(9000 + it),
            })),
            leader: Some(NodeId(9000)),
        };
        Reply::Master(MasterReply::Map {
            version: 7,
            lines: (0..regions).map(line).collect(),
        })
    }

    fn transmit(body: Reply) -> Option<Reply> {
        let (body, payload) = pack(body, Bytes::new());
        let frame = Message::Reply { id: 1, body }.frame(vec![payload]);
        Prefix::check(&frame).ok()?;
        let (Message::Reply { body, .. }, payload) = Message::of(frame).ok()? else {
            return None;
        };
        Some(unpack(body, payload).0)
    }

    #[test]
    fn a_payload_holds_more_regions_than_a_header() {
        assert!(transmit(map(180_000)) == Some(map(180_000)));
        assert!(transmit(map(200_000)) == Some(Reply::Refused(Refused::Overloaded)));
    }

    #[test]
    fn a_truncated_map_is_refused() {
        let (body, payload) = pack(map(5000), Bytes::new());
        for length in [1, 4, 100, payload.len() - 1] {
            assert!(matches!(
                unpack(body.clone(), payload.slice(..length)).0,
                Reply::Refused(_)
            ));
        }
    }
}

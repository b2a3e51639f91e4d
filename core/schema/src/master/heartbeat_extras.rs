//! The optional parts of a heartbeat, and the call that carries them.
//!
//! A new part needs a field and a [`Tag`], but no new level: an older master skips it.

use crate::condition::Condition;
use crate::extensions::{Extensions, Tag};
use crate::heartbeat::{Heartbeat, ReplicaTerms, SpaceShortage};
use crate::raft::RaftTypes;
use crate::wire::Call;

/// What a node reports besides its [`Heartbeat`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeartbeatExtras {
    /// The terms by which the master recognizes deposed leaders.
    pub terms: Option<ReplicaTerms>,
    /// The bytes per second of a slow uplink.
    pub slow_uplink: Option<u64>,
    /// The replicas that wait for disk space.
    pub shortage: Option<SpaceShortage>,
    /// The verdict of its failure detector.
    pub condition: Option<Condition>,
    /// The heartbeat's number since the node's start, if a delta may follow it.
    pub sequence: Option<u64>,
    /// Whether the heartbeat and `terms` omit the replicas that are the same as in the previous heartbeat.
    pub is_delta: bool,
}

impl HeartbeatExtras {
    /// The call that carries them.
    #[must_use]
    pub fn into_call<R: RaftTypes>(self, heartbeat: Heartbeat) -> Call<R> {
        Call::ExtendedHeartbeat(heartbeat, self.to_extensions())
    }

    /// Reads a heartbeat. `None` for another call, an invalid extension, or an unknown critical one.
    #[must_use]
    pub fn from_call<R: RaftTypes>(call: Call<R>) -> Option<(Heartbeat, Self)> {
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "extensions replace new kinds of heartbeats"
        )]
        let (heartbeat, terms, slow_uplink, shortage) = match call {
            Call::ExtendedHeartbeat(heartbeat, extensions) => {
                return Some((heartbeat, Self::from_extensions(&extensions)?));
            }
            // Release 0.4.0 sends these until it learns of level 10.
            Call::Heartbeat(heartbeat) => (heartbeat, None, None, None),
            Call::HeartbeatWithTerms(heartbeat, terms) => (heartbeat, Some(terms), None, None),
            Call::HeartbeatWithUplink(heartbeat, terms, rate) => {
                (heartbeat, Some(terms), Some(rate), None)
            }
            Call::HeartbeatWithShortage(heartbeat, terms, rate, shortage) => {
                (heartbeat, Some(terms), rate, Some(shortage))
            }
            _ => return None,
        };
        let extras = Self {
            terms,
            slow_uplink,
            shortage,
            ..Self::default()
        };
        Some((heartbeat, extras))
    }

    fn to_extensions(&self) -> Extensions {
        let mut extensions = Extensions::default();
        if let Some(terms) = &self.terms {
            extensions.insert(Tag::REPLICA_TERMS, terms);
        }
        if let Some(rate) = &self.slow_uplink {
            extensions.insert(Tag::SLOW_UPLINK, rate);
        }
        if let Some(shortage) = &self.shortage {
            extensions.insert(Tag::SPACE_SHORTAGE, shortage);
        }
        if let Some(condition) = &self.condition {
            extensions.insert(Tag::CONDITION, condition);
        }
        if let Some(sequence) = &self.sequence {
            extensions.insert(Tag::SEQUENCE, sequence);
        }
        if self.is_delta {
            extensions.insert(Tag::DELTA, &());
        }
        extensions
    }

    fn from_extensions(extensions: &Extensions) -> Option<Self> {
        if extensions.unknown_critical(&[Tag::DELTA]).is_some() {
            return None;
        }
        Some(Self {
            terms: extensions.get(Tag::REPLICA_TERMS).ok()?,
            slow_uplink: extensions.get(Tag::SLOW_UPLINK).ok()?,
            shortage: extensions.get(Tag::SPACE_SHORTAGE).ok()?,
            condition: extensions.get(Tag::CONDITION).ok()?,
            sequence: extensions.get(Tag::SEQUENCE).ok()?,
            is_delta: extensions.get::<()>(Tag::DELTA).ok()?.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::codec;
    use crate::heartbeat::NodeReport;
    use crate::ids::{NodeId, ReplicaId};
    use crate::status::Vitals;

    struct Raft;

    impl RaftTypes for Raft {
        type LogId = u8;
        type Vote = u8;
        type SnapshotMeta = u8;
        type Announcement = u8;
        type ReplicaRecord = u8;
    }

    fn heartbeat() -> Heartbeat {
        Heartbeat {
            report: NodeReport {
                node: NodeId(1),
                replicas: Vec::new(),
            },
            vitals: Vitals::default(),
            knows: 2,
        }
    }

    fn extras() -> HeartbeatExtras {
        HeartbeatExtras {
            terms: Some([(ReplicaId(3), 4)].into()),
            slow_uplink: Some(5),
            shortage: Some(SpaceShortage {
                blocked: [ReplicaId(6)].into(),
                limit_bytes: 7,
            }),
            condition: Some(Condition::default()),
            ..HeartbeatExtras::default()
        }
    }

    #[test]
    fn a_delta_has_a_critical_tag() {
        let delta = HeartbeatExtras {
            sequence: Some(9),
            is_delta: true,
            ..HeartbeatExtras::default()
        };
        let extensions = delta.to_extensions();
        assert_eq!(
            codec::encode(&extensions),
            [2, 0x24, 1, 9, 251, 0x25, 0x80, 0]
        );
        assert_eq!(extensions.unknown_critical(&[]), Some(Tag::DELTA));
        assert_eq!(HeartbeatExtras::from_extensions(&extensions), Some(delta));
    }

    #[test]
    fn the_heartbeats_of_release_0_4_0_are_read() {
        let call = extras().into_call::<Raft>(heartbeat());
        let received = HeartbeatExtras::from_call(call);
        assert_eq!(received, Some((heartbeat(), extras())));
        let first = HeartbeatExtras::from_call::<Raft>(Call::Heartbeat(heartbeat()));
        assert_eq!(first, Some((heartbeat(), HeartbeatExtras::default())));
    }

    #[test]
    fn the_extensions_have_fixed_bytes() {
        let bytes = |extras: HeartbeatExtras| codec::encode(&extras.to_extensions());
        assert_eq!(bytes(HeartbeatExtras::default()), [0]);
        assert_eq!(
            bytes(extras()),
            [
                4, 0x20, 3, 1, 3, 4, 0x21, 1, 5, 0x22, 3, 1, 6, 7, 0x23, 4, 0, 0, 0, 0
            ]
        );
    }

    #[test]
    fn an_unknown_extension_is_skipped_and_a_critical_or_invalid_one_is_refused() {
        let with = |tag| HeartbeatExtras::from_extensions(&extras().to_extensions().with(tag, &()));
        assert_eq!(with(Tag(0x7fff)), Some(extras()));
        assert_eq!(with(Tag(0x8000)), None);
        assert_eq!(with(Tag::SLOW_UPLINK), None);
    }
}

//! Quota enforcement: the leader checks an operation before it proposes it.
//!
//! Apply cannot check, because usage spans regions and is not replicated.

use alloc::sync::Arc;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::command::{Command, CommandBody};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::request::{ContentOp, SlotUse};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::{Allowance, QuotaSource, Usage};

use super::port::Token;
use crate::usage::HoleWrite;
use crate::{usage, volume_boundary};

/// An operation that does not fit is retried this long: deleted files take as long to be freed and reported.
const GRACE: Duration = Duration::from_secs(2);
/// For this long after a refusal, the next gets no grace, unless a name was removed in between.
const STILL_FULL: Duration = Duration::from_secs(1);

/// No tail is opened with less space left. Its appends, up to a chunk, are charged only when it is closed.
const TAIL_HEADROOM_BYTES: u64 = 64 << 20;

/// What the leader does with an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Propose it, and reserve this growth until it is applied.
    Admit(Option<(VolumeId, Usage)>),
    /// Have the client retry it.
    Retry,
    /// Fail it with EDQUOT.
    Refuse,
}

/// One leader's quota state.
#[derive(Debug, Default)]
pub(super) struct QuotaGate {
    /// Without one, nothing is limited.
    source: Option<Arc<dyn QuotaSource>>,
    /// The growth of proposals that are not applied yet.
    reserved: SortedMap<Token, (VolumeId, Usage)>,
    /// When each operation first failed to fit.
    waiting: SortedMap<(SessionId, Option<SlotUse>), Instant>,
    /// The last refusal in each volume.
    refused: SortedMap<VolumeId, Instant>,
    /// The bytes left when a write into holes was last refused. Its chunks stay stored but uncharged, so no more holes are
    /// allocated in that volume until it has more free space.
    stranded: SortedMap<VolumeId, u64>,
}

impl QuotaGate {
    pub(super) fn set_source(&mut self, source: Arc<dyn QuotaSource>) {
        self.source = Some(source);
    }

    pub(super) fn allowance(&self, volume: VolumeId) -> Allowance {
        let source = self.source.as_ref();
        source.map_or(Allowance::Unlimited, |it| it.allowance(volume))
    }

    pub(super) fn check(
        &mut self,
        now: Instant,
        state: &dyn KvRead,
        command: &Command,
    ) -> Result<Verdict, KvError> {
        const FREE: Result<Verdict, KvError> = Ok(Verdict::Admit(None));
        let (Some(source), CommandBody::Meta(op)) = (&self.source, &command.body) else {
            return FREE;
        };
        let footprint = op.footprint();
        if !footprint.creates && footprint.needs_lease.is_none() {
            if !self.refused.is_empty()
                && !footprint.entries.is_empty()
                && let Some(volume) = volume_boundary::volume_of_op(state, op)?
            {
                self.refused.remove(&volume);
            }
            return FREE;
        }
        let Some(volume) = volume_boundary::volume_of_op(state, op)? else {
            return FREE;
        };
        let change = op.content_change();
        match source.allowance(volume) {
            _ if !footprint.creates && matches!(change, Some(ContentOp::CloseTail { .. })) => FREE,
            Allowance::Unlimited => FREE,
            Allowance::Unknown => Ok(Verdict::Retry),
            Allowance::Left(left)
                if change == Some(&ContentOp::OpenTail) && left.bytes < TAIL_HEADROOM_BYTES =>
            {
                Ok(Verdict::Refuse)
            }
            Allowance::Left(left) => {
                let mut growth = usage::growth(state, command, volume)?;
                let step = usage::hole_write(state, op)?;
                self.stranded
                    .retain(|of, then| *of != volume || left.bytes <= *then);
                if step == Some(HoleWrite::Allocate) && self.stranded.contains_key(&volume) {
                    growth.bytes = u64::MAX;
                }
                let verdict =
                    self.decide(now, (command.session, command.slot), volume, growth, left);
                if step == Some(HoleWrite::Commit) && verdict == Verdict::Refuse {
                    self.stranded.insert(volume, left.bytes);
                }
                Ok(verdict)
            }
        }
    }

    fn decide(
        &mut self,
        now: Instant,
        request: (SessionId, Option<SlotUse>),
        volume: VolumeId,
        growth: Usage,
        left: Usage,
    ) -> Verdict {
        let reserved = self.reserved.values().filter(|(of, _)| *of == volume);
        let left = reserved.fold(left, |left, (_, usage)| left.minus(*usage));
        if growth.minus(left) == Usage::default() {
            self.waiting.remove(&request);
            return Verdict::Admit(Some((volume, growth)));
        }
        self.waiting
            .retain(|_, since| now.since(*since) < CALL_DEADLINE);
        self.refused.retain(|_, at| now.since(*at) < STILL_FULL);
        let since = *self.waiting.entry(request).or_insert(now);
        if now.since(since) < GRACE && !self.refused.contains_key(&volume) {
            return Verdict::Retry;
        }
        self.waiting.remove(&request);
        self.refused.insert(volume, now);
        Verdict::Refuse
    }

    pub(super) fn reserve(&mut self, token: Token, growth: Option<(VolumeId, Usage)>) {
        self.reserved.extend(growth.map(|growth| (token, growth)));
    }

    /// The proposal was applied or abandoned.
    pub(super) fn release(&mut self, token: Token) {
        self.reserved.remove(&token);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId(2);

    const fn bytes(bytes: u64) -> Usage {
        Usage { bytes, files: 0 }
    }

    /// Session `by` asks for `growth` of 10 bytes that are left.
    fn decide(gate: &mut QuotaGate, millis: u64, by: u64, growth: u64) -> Verdict {
        let now = Instant(0) + Duration::from_millis(millis);
        gate.decide(now, (SessionId(by), None), VOLUME, bytes(growth), bytes(10))
    }

    #[test]
    fn proposals_in_flight_count_against_the_quota() {
        let mut gate = QuotaGate::default();
        gate.reserve(Token(1), Some((VOLUME, bytes(6))));
        gate.reserve(Token(2), Some((VolumeId(3), bytes(6))));
        assert!(matches!(decide(&mut gate, 0, 1, 4), Verdict::Admit(_)));
        assert_eq!(decide(&mut gate, 0, 1, 5), Verdict::Retry);
        gate.release(Token(1));
        assert!(matches!(decide(&mut gate, 0, 1, 10), Verdict::Admit(_)));
    }

    #[test]
    fn only_the_first_of_many_refusals_waits() {
        let mut gate = QuotaGate::default();
        assert_eq!(decide(&mut gate, 0, 1, 11), Verdict::Retry);
        assert_eq!(decide(&mut gate, 2000, 1, 11), Verdict::Refuse);
        assert_eq!(decide(&mut gate, 2100, 2, 11), Verdict::Refuse);
        assert_eq!(decide(&mut gate, 3100, 3, 11), Verdict::Retry);
    }
}

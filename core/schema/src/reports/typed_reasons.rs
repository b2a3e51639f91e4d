//! Converts statuses and the outcomes of admin commands to and from their messages.
//!
//! The request selects the form of the response: coded reasons, or the released texts that release 0.4.0 asks for until it
//! knows the feature level. Neither response is stored.

use alloc::vec::Vec;

use crate::admin::{Answer, Request};
use crate::master_rpc::{MasterReply, MasterRequest};
use crate::messages::{AdminRefusal, CodedReason, HealthReason, RefusalReason};
use crate::status::{ClusterStatus, Verdict};

/// A cluster's status, and the reasons for its health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypedStatus {
    /// The status. Its `why` has the released texts of `reasons`.
    pub status: ClusterStatus,
    /// The reasons for the cluster's health.
    pub reasons: Vec<HealthReason>,
}

impl TypedStatus {
    /// Replaces the `why` of `status`.
    #[must_use]
    pub fn new(mut status: ClusterStatus, reasons: Vec<HealthReason>) -> Self {
        status.why = reasons.iter().map(HealthReason::released_text).collect();
        Self { status, reasons }
    }

    /// Adds a reason, and lowers the health to `verdict` unless it is worse already.
    pub fn add_reason(&mut self, verdict: Verdict, reason: HealthReason) {
        self.status.add_reason(verdict, &reason);
        self.reasons.push(reason);
    }

    /// The response in the form that `request` asks for.
    #[must_use]
    pub fn into_reply(mut self, request: &MasterRequest) -> MasterReply {
        if !matches!(request, MasterRequest::TypedStatus) {
            return MasterReply::Status(self.status);
        }
        self.status.why.clear();
        let reasons = self.reasons.iter().map(HealthReason::to_coded);
        MasterReply::TypedStatus(self.status, reasons.collect())
    }

    /// Reads the coded form; `None` for another response.
    #[must_use]
    pub fn from_reply(reply: MasterReply) -> Option<Self> {
        if let MasterReply::TypedStatus(status, reasons) = reply {
            let reasons = reasons.iter().map(HealthReason::from_coded);
            Some(Self::new(status, reasons.collect()))
        } else {
            None
        }
    }
}

/// The result of an admin command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command took effect, with these warnings. Those of a forced command include what it loses.
    Done(Vec<RefusalReason>),
    /// Nothing was changed.
    Refused(AdminRefusal),
}

impl CommandOutcome {
    /// The response in the form that `request` asks for.
    #[must_use]
    pub fn to_answer(&self, request: &Request) -> Answer {
        let coded = |all: &[RefusalReason]| all.iter().map(RefusalReason::to_coded).collect();
        let is_typed = matches!(request, Request::TypedOrder(_) | Request::PolicyWarnings(_));
        match self {
            Self::Done(warnings) if is_typed => Answer::TypedOutcome(Ok(coded(warnings))),
            Self::Refused(refusal) if is_typed => Answer::TypedOutcome(Err(coded(&refusal.0))),
            Self::Done(warnings) => Answer::Done {
                losses: warnings.iter().map(RefusalReason::released_text).collect(),
            },
            Self::Refused(refusal) => Answer::Refused(refusal.released_text()),
        }
    }

    /// Reads the coded form; `None` for another response.
    #[must_use]
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other responses belong to other requests"
    )]
    pub fn from_answer(answer: &Answer) -> Option<Self> {
        let typed = |all: &[CodedReason]| all.iter().map(RefusalReason::from_coded).collect();
        Some(match answer {
            Answer::TypedOutcome(Ok(warnings)) => Self::Done(typed(warnings)),
            Answer::TypedOutcome(Err(reasons)) => Self::Refused(AdminRefusal(typed(reasons))),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::admin::Order;
    use crate::ids::{ClusterId, NodeId};
    use crate::level::Level;
    use crate::status::{LevelStatus, MrgStatus, RegionCounts};

    #[test]
    fn a_status_has_the_form_that_was_requested() {
        let released = ClusterStatus {
            cluster_id: ClusterId(1),
            health: Verdict::Degraded,
            why: vec!["2 groups have fewer living copies than they should".into()],
            master: NodeId(1),
            mrg: MrgStatus {
                members: Vec::new(),
                leader: NodeId(1),
            },
            nodes: Vec::new(),
            regions: RegionCounts::default(),
            moves: Vec::new(),
            level: LevelStatus {
                current: Level(10),
                newest: Level(10),
                held_back_by: Vec::new(),
            },
        };
        let mut sent = TypedStatus::new(released.clone(), Vec::new());
        sent.add_reason(Verdict::Ok, HealthReason::UnderReplicated { count: 2 });

        let reply = sent.clone().into_reply(&MasterRequest::Status);
        assert_eq!(reply, MasterReply::Status(released));
        let reply = sent.clone().into_reply(&MasterRequest::TypedStatus);
        assert!(matches!(&reply, MasterReply::TypedStatus(it, _) if it.why.is_empty()));
        assert_eq!(TypedStatus::from_reply(reply), Some(sent));
        assert_eq!(TypedStatus::from_reply(MasterReply::Closed), None);
    }

    #[test]
    fn an_outcome_has_the_form_that_was_requested() {
        let node = NodeId(2);
        let reasons = vec![
            RefusalReason::NodeRunning { node },
            RefusalReason::Other("new".into()),
        ];
        let losses = vec!["n2 is running; drain it instead".into(), "new".into()];
        let refusal = Answer::Refused("n2 is running; drain it instead; new".into());

        for (sent, released) in [
            (
                CommandOutcome::Done(reasons.clone()),
                Answer::Done { losses },
            ),
            (CommandOutcome::Refused(AdminRefusal(reasons)), refusal),
        ] {
            let order = Order::Undrain { node };
            assert_eq!(sent.to_answer(&Request::Order(order.clone())), released);
            let answer = sent.to_answer(&Request::TypedOrder(order));
            assert_eq!(CommandOutcome::from_answer(&answer), Some(sent));
        }
    }
}

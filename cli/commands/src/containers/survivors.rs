//! How the survivors of a lost quorum agree on who they are, before each computes the same plan from their reports.
//!
//! A survivor adds every host that it or another one has seen. Once it has all their reports, it *commits* to that set.
//! It recovers only when every other survivor has committed to the same set, and knows of its commitment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::bail;
use polyfs_schema::codec;

use super::report::Report;

/// No frame of a node starts with this. The last byte is the version.
const MAGIC: &[u8] = b"\xffpolyfs-recover\x01";

/// Survivors, by the addresses of their nodes. A host that has rejoined may be known under several node IDs.
pub(super) type Members = BTreeSet<String>;

/// One survivor's state, as it tells another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) address: String,
    pub(super) members: Members,
    /// The survivors whose reports it has.
    pub(super) reports: Members,
    pub(super) is_committed: bool,
    /// The length of its own report, which follows if the receiver lacks it.
    pub(super) report_bytes: usize,
}

/// `None` stands for a survivor whose report is not ready.
pub(super) fn encode(summary: Option<&Summary>) -> Vec<u8> {
    let fields = summary.map(|it| {
        (
            &it.address,
            &it.members,
            &it.reports,
            it.is_committed,
            it.report_bytes,
        )
    });
    [MAGIC, &codec::encode(&fields)].concat()
}

pub(super) fn decode(bytes: &[u8]) -> anyhow::Result<Option<Summary>> {
    let Some(bytes) = bytes.strip_prefix(MAGIC) else {
        bail!("the peer is not a survivor of this release");
    };
    let fields: Option<(_, _, _, _, _)> = codec::decode("recovery summary", bytes)?;
    Ok(fields.map(
        |(address, members, reports, is_committed, report_bytes)| Summary {
            address,
            members,
            reports,
            is_committed,
            report_bytes,
        },
    ))
}

/// One survivor's view of the agreement.
pub(super) struct Survivors {
    own: String,
    members: Members,
    reports: BTreeMap<String, Arc<Report>>,
    is_committed: bool,
    /// The survivors that have committed, and know that this one has.
    agreed: Members,
    /// A survivor whose set can no longer become this one's.
    conflict: Option<String>,
}

impl Survivors {
    /// `members` are those that an interrupted run had found.
    pub(super) fn new(own: String, mut members: Members, report: Arc<Report>) -> Self {
        members.insert(own.clone());
        Self {
            members,
            reports: BTreeMap::from([(own.clone(), report)]),
            own,
            is_committed: false,
            agreed: Members::new(),
            conflict: None,
        }
    }

    pub(super) const fn members(&self) -> &Members {
        &self.members
    }

    pub(super) const fn reports(&self) -> &BTreeMap<String, Arc<Report>> {
        &self.reports
    }

    pub(super) fn own_report(&self) -> Arc<Report> {
        Arc::clone(&self.reports[&self.own])
    }

    pub(super) fn summary(&self) -> Summary {
        Summary {
            address: self.own.clone(),
            members: self.members.clone(),
            reports: self.reports.keys().cloned().collect(),
            is_committed: self.is_committed,
            report_bytes: self.own_report().len(),
        }
    }

    /// Adds a host that is alive and has a node of the cluster.
    pub(super) fn add(&mut self, address: &str) {
        if !self.is_committed {
            self.members.insert(address.into());
        } else if !self.members.contains(address) {
            self.conflict = Some(address.into());
        }
    }

    /// Handles an exchange in which this survivor `sent` one summary and `received` another.
    pub(super) fn exchanged(
        &mut self,
        sent: &Summary,
        received: &Summary,
        report: Option<Arc<Report>>,
    ) {
        let peer = &received.address;
        for address in received.members.iter().chain([peer]) {
            self.add(address);
        }
        if received.is_committed && received.members != self.members {
            self.conflict = Some(peer.clone());
        }
        if self.conflict.is_some() {
            return;
        }
        if let Some(report) = report {
            self.reports.entry(peer.clone()).or_insert(report);
        }
        if sent.is_committed && received.is_committed {
            self.agreed.insert(peer.clone());
        }
    }

    pub(super) fn can_commit(&self) -> bool {
        !self.is_committed && self.conflict.is_none() && self.reports.len() == self.members.len()
    }

    /// The caller has stored all reports, so that it can finish after a crash.
    pub(super) const fn commit(&mut self) {
        self.is_committed = true;
    }

    /// The survivors that this one waits for; `None` once it may recover.
    pub(super) fn waiting_for(&self) -> anyhow::Result<Option<Vec<&str>>> {
        if let Some(address) = &self.conflict {
            bail!(
                "nothing was changed: {address} and this host have found different survivors. Run this command again on every surviving host"
            );
        }
        let is_awaited = |address: &&String| match self.is_committed {
            true => **address != self.own && !self.agreed.contains(*address),
            false => !self.reports.contains_key(*address),
        };
        let awaited = self.members.iter().filter(is_awaited);
        let awaited: Vec<_> = awaited.map(String::as_str).collect();
        Ok((!self.is_committed || !awaited.is_empty()).then_some(awaited))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survivor(number: u8) -> Survivors {
        Survivors::new(format!("n{number}"), Members::new(), Arc::default())
    }

    fn exchange(all: &mut [Survivors], client: usize, server: usize) {
        let [client, server] = all.get_disjoint_mut([client, server]).unwrap();
        let (request, response) = (client.summary(), server.summary());
        server.exchanged(&response, &request, None);
        client.exchanged(&request, &response, Some(server.own_report()));
    }

    fn is_done(survivor: &Survivors) -> bool {
        matches!(survivor.waiting_for(), Ok(None))
    }

    /// Every order of five exchanges and commitments among three survivors, two of which have met.
    #[test]
    fn survivors_that_recover_together_have_the_same_reports() {
        let mut finished = 0;
        for mut order in 0..9_usize.pow(5) {
            let mut all = [1, 2, 3].map(survivor);
            exchange(&mut all, 0, 1);
            exchange(&mut all, 1, 0);
            for _ in 0..5 {
                match (order % 3, order / 3 % 3) {
                    (a, b) if a != b => exchange(&mut all, a, b),
                    (a, _) if all[a].can_commit() => all[a].commit(),
                    _ => {}
                }
                order /= 9;
            }
            for done in all.iter().filter(|it| is_done(it)) {
                finished += usize::from(done.members.len() > 1);
                for other in all.iter().filter(|it| done.members.contains(&it.own)) {
                    let reports = |it: &Survivors| {
                        Vec::from_iter(
                            it.reports
                                .iter()
                                .map(|(at, report)| (at.clone(), Arc::as_ptr(report))),
                        )
                    };
                    assert!(other.is_committed && reports(other) == reports(done));
                }
            }
        }
        assert!(finished > 0);
    }

    #[test]
    fn a_survivor_is_found_through_another_and_a_late_one_is_refused() {
        let mut all = [1, 2, 3, 4].map(survivor);
        exchange(&mut all, 1, 2);
        exchange(&mut all, 0, 1);
        assert_eq!(all[0].waiting_for().unwrap().unwrap(), ["n3"]);
        exchange(&mut all, 0, 2);
        all[0].commit();
        assert_eq!(all[0].waiting_for().unwrap().unwrap(), ["n2", "n3"]);
        exchange(&mut all, 3, 0);
        assert!(all[0].waiting_for().is_err() && all[3].waiting_for().is_err());
    }

    #[test]
    fn damaged_summaries_are_refused_without_a_panic() {
        let summary = survivor(1).summary();
        let valid = encode(Some(&summary));
        assert_eq!(decode(&valid).unwrap(), Some(summary.clone()));
        assert_eq!(decode(&encode(None)).unwrap(), None);
        for index in 0..valid.len() {
            assert!(decode(&valid[..index]).is_err());
            for byte in (0..=u8::MAX).filter(|byte| *byte != valid[index]) {
                let mut damaged = valid.clone();
                damaged[index] = byte;
                assert_ne!(decode(&damaged).ok().flatten().as_ref(), Some(&summary));
            }
        }
    }
}

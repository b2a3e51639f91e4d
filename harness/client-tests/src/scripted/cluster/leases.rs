//! The fake cluster's leases: holders, waiters and recalls.

use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, SessionId};
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{
    Answer, Grant, Leadership, LeaseDone, LeaseKind, LeaseSerial, MetaQuery, MetaReply, Recall,
    RecallKind, Renewed, Run,
};

use super::{Cluster, Sent, Waiter};

impl Cluster {
    /// The renewals of all leaderships. No leader is ever deposed here.
    pub(in super::super) fn renewed(&self) -> Vec<Renewed> {
        let leads = |line: &RegionLine| Renewed {
            by: Leadership {
                group: line.group,
                term: Leadership::before(line.epoch) + 1,
            },
            waits: false,
            taken: Vec::new(),
            epoch: line.epoch,
            places: line.places,
            recalled: Vec::new(),
        };
        self.lines.iter().map(leads).collect()
    }

    /// How many mounts hold a lease of a file.
    pub(in super::super) fn holders(&self, ino: Ino) -> usize {
        self.leases
            .get(&ino)
            .map_or(0, |leases| leases.holders.len())
    }

    /// Which lease of a file a mount holds.
    pub(in super::super) fn held_by(&self, session: SessionId, ino: Ino) -> Option<LeaseKind> {
        let holders = &self.leases.get(&ino)?.holders;
        holders.get(&session).map(|(kind, _)| *kind)
    }

    /// The recall that makes a lease holder commit its changes, so that another mount can see them.
    pub(in super::super) fn flush(&self, session: SessionId, ino: Ino, round: u64) -> Recall {
        Recall {
            group: GroupId(1),
            ino,
            serial: self.leases[&ino].holders[&session].1,
            round,
            want: RecallKind::Flush,
            counted: LeaseKind::Exclusive,
        }
    }

    /// Grants the lease that a lookup requests, if there is no conflict.
    pub(super) fn with_lease(
        &mut self,
        session: SessionId,
        query: &MetaQuery,
        found: Result<MetaReply, FsError>,
        reply_to: u64,
    ) -> Answer {
        match (query, &found) {
            (
                MetaQuery::Lookup {
                    lease: Some(kind), ..
                },
                Ok(MetaReply::Inode { attr, .. }),
            ) if attr.kind == FileKind::Regular => {
                let opened = self.open(session, attr.ino, *kind, false, reply_to);
                opened.expect("who is impatient is answered")
            }
            _ => Answer::Meta(found),
        }
    }

    pub(in super::super) fn grant(
        &mut self,
        session: SessionId,
        ino: Ino,
        kind: LeaseKind,
    ) -> Grant {
        self.serial += 1;
        let serial = LeaseSerial {
            term: 1,
            number: self.serial,
        };
        let leases = self.leases.entry(ino).or_default();
        leases.holders.insert(session, (kind, serial));
        let inode = &self.inodes[&ino];
        let run = |(first, (version, written)): (&u64, &(u64, bool))| Run {
            first: *first,
            count: 1,
            version: *version,
            written: *written,
        };
        let half = inode.map.len().div_ceil(2);
        Grant {
            kind,
            serial,
            attr: inode.attr.clone(),
            content: inode.content,
            inline: inode.inline.clone(),
            map: inode.map.iter().take(half).map(run).collect(),
            map_complete: half == inode.map.len(),
            cut: inode.cut,
        }
    }

    pub(super) fn open(
        &mut self,
        session: SessionId,
        ino: Ino,
        kind: LeaseKind,
        patient: bool,
        reply_to: u64,
    ) -> Option<Answer> {
        if !self.inodes.contains_key(&ino) {
            return Some(Answer::Meta(Err(FsError::NotFound)));
        }
        let leases = self.leases.entry(ino).or_default();
        // A retry keeps its position in the queue.
        let turn = leases
            .waiting
            .iter()
            .position(|waiter| waiter.session == session);
        let turn = turn.unwrap_or(leases.waiting.len());
        leases.waiting.retain(|waiter| waiter.session != session);
        let waiter = Waiter {
            session,
            kind,
            reply_to,
        };
        let holds = leases.holders.get(&session);
        if holds.is_some_and(|(held, _)| *held >= kind) {
            let grant = self.grant(session, ino, kind);
            let answer = Answer::Meta(Ok(MetaReply::Granted(grant)));
            self.sent.push(Sent::Answer(reply_to, answer));
            self.serve(ino);
            return None;
        }
        if patient {
            leases
                .waiting
                .insert(turn.min(leases.waiting.len()), waiter);
            self.serve(ino);
            return None;
        }
        let free = leases.waiting.is_empty() && self.conflicts(session, ino, kind).is_empty();
        let grant = free.then(|| self.grant(session, ino, kind));
        let attr = self.inodes[&ino].attr.clone();
        Some(Answer::Meta(Ok(MetaReply::Inode { attr, grant })))
    }

    fn conflicts(
        &self,
        session: SessionId,
        ino: Ino,
        kind: LeaseKind,
    ) -> Vec<(SessionId, LeaseKind, LeaseSerial)> {
        let holders = self.leases.get(&ino).map(|leases| leases.holders.clone());
        holders
            .unwrap_or_default()
            .into_iter()
            .filter(|(other, (held, _))| {
                *other != session && (kind == LeaseKind::Exclusive || *held == LeaseKind::Exclusive)
            })
            .map(|(other, (held, serial))| (other, held, serial))
            .collect()
    }

    pub(super) fn serve(&mut self, ino: Ino) {
        while let Some(waiter) = self
            .leases
            .get(&ino)
            .and_then(|leases| leases.waiting.front().cloned())
        {
            let conflicts = self.conflicts(waiter.session, ino, waiter.kind);
            if !conflicts.is_empty() {
                let want = match waiter.kind {
                    LeaseKind::Shared => RecallKind::Share,
                    LeaseKind::Exclusive => RecallKind::Release,
                };
                for (session, counted, serial) in conflicts {
                    let group = GroupId(1);
                    self.sent.push(Sent::Recall(
                        session,
                        Recall {
                            group,
                            ino,
                            serial,
                            round: 0,
                            want,
                            counted,
                        },
                    ));
                }
                return;
            }
            self.leases
                .get_mut(&ino)
                .expect("there")
                .waiting
                .pop_front();
            let grant = self.grant(waiter.session, ino, waiter.kind);
            self.sent.push(Sent::Answer(
                waiter.reply_to,
                Answer::Meta(Ok(MetaReply::Granted(grant))),
            ));
        }
    }

    pub(super) fn lease_done(&mut self, session: SessionId, done: &LeaseDone) {
        if let LeaseDone::Flushed(_, _, round) = done {
            self.flushed.push(*round);
        }
        let (ino, serial) = (&done.ino(), &done.serial());
        let leases = self.leases.entry(*ino).or_default();
        if leases
            .holders
            .get(&session)
            .is_some_and(|(_, held)| held == serial)
        {
            if matches!(done, LeaseDone::Released(..)) {
                leases.holders.remove(&session);
            } else if matches!(done, LeaseDone::Abandoned(..)) {
                leases.holders.remove(&session);
                let inode = self.inodes.get_mut(ino).expect("it has a holder");
                inode.attr.fence.0 += 1;
            } else if matches!(done, LeaseDone::Downgraded(..)) {
                leases.holders.insert(session, (LeaseKind::Shared, *serial));
            }
        }
        self.serve(*ino);
    }
}

//! A master with scripted sessions and region map, and the real snapshot protocol.

use std::collections::BTreeSet;

use polyfs_master::snapshot::{Cut, CutAction, SnapshotCatalog};
use polyfs_schema::admin;
use polyfs_schema::ids::{Renewal, SessionId};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine};
use polyfs_schema::snapshot::{
    Era, EraNotice, NewSnapshot, SnapshotError, SnapshotReply, SnapshotRequest, VolumeEra,
};
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::vfs::FsStats;

use super::{MILLISECOND, ROOT, VOLUME};

#[derive(Default)]
pub(crate) struct Master {
    pub catalog: SnapshotCatalog,
    pub low_on_space: bool,
    /// The snapshot notices that mounts have acknowledged.
    pub acknowledged: Vec<EraNotice>,
    /// New sessions are refused.
    pub is_volume_removed: bool,
    pub map: Vec<RegionLine>,
    pub map_version: u64,
    pub(super) ended: BTreeSet<SessionId>,
    pub(super) snapshot_result: Option<Result<VolumeEra, SnapshotError>>,
    /// The mount of each session, from session 1.
    mounts: Vec<usize>,
    writers: BTreeSet<SessionId>,
    /// The snapshot in progress, and when its next step is due.
    snapshot: Option<(Cut, Instant)>,
}

impl Master {
    /// The next master knows of no snapshot in progress.
    pub(crate) fn fail_over(&mut self) {
        self.snapshot = None;
    }

    /// The number of sessions that were opened.
    pub(crate) const fn sessions(&self) -> usize {
        self.mounts.len()
    }

    pub(super) fn mount_of(&self, session: SessionId) -> usize {
        self.mounts[session.0 as usize - 1]
    }

    /// Ends all sessions of a mount, and returns the latest.
    pub(crate) fn end_sessions_of(&mut self, mount: usize) -> SessionId {
        let ids = (1..).map(SessionId).zip(&self.mounts);
        let own = Vec::from_iter(ids.filter(|it| *it.1 == mount).map(|it| it.0));
        self.ended.extend(&own);
        *own.last().unwrap()
    }

    pub(super) fn respond(&mut self, mount: usize, request: MasterRequest) -> MasterReply {
        let version = self.map_version;
        match request {
            MasterRequest::OpenSession { .. } if self.is_volume_removed => MasterReply::NoVolume,
            MasterRequest::OpenSession { read_only, .. } => self.open_session(mount, read_only),
            MasterRequest::CloseSession { .. } => MasterReply::Closed,
            MasterRequest::SetPatient { .. } => MasterReply::PatientSet,
            MasterRequest::Stats => MasterReply::Stats(FsStats::default()),
            MasterRequest::MapSince { version: known } if known == version => {
                let lines = Vec::new();
                MasterReply::Map { version, lines }
            }
            MasterRequest::Map | MasterRequest::MapSince { .. } => MasterReply::Map {
                version,
                lines: self.map.clone(),
            },
            MasterRequest::Operator(admin::Request::Snapshot(request)) => {
                MasterReply::Operator(admin::Answer::Snapshot(self.on_snapshot_request(request)))
            }
            MasterRequest::Renew { session, .. } if self.ended.contains(&session) => {
                MasterReply::SessionOver
            }
            MasterRequest::Renew { renewal, .. } => MasterReply::Renewed {
                renewal: Renewal(renewal.0 + 1),
                map: version,
                low_on_space: self.low_on_space,
            },
            other => panic!("not scripted: {other:?}"),
        }
    }

    fn open_session(&mut self, mount: usize, read_only: bool) -> MasterReply {
        self.mounts.push(mount);
        let session = SessionId(self.mounts.len() as u64);
        let (renewal, root, volume) = (Renewal(1), ROOT, VOLUME);
        if !read_only {
            self.writers.insert(session);
            self.catalog.session_opened(volume);
            let era = self.catalog.table(volume).era_for_new_session();
            if era > Era(0) {
                return MasterReply::OpenedInEra {
                    session,
                    renewal,
                    root,
                    era: VolumeEra { volume, era },
                };
            }
        }
        MasterReply::Opened {
            session,
            renewal,
            root,
        }
    }

    fn on_snapshot_request(&mut self, request: SnapshotRequest) -> SnapshotReply {
        match request {
            SnapshotRequest::Mount { name, .. } => {
                let found = self.catalog.table(VOLUME).named(&name).cloned();
                return SnapshotReply::Snapshot(found.ok_or(SnapshotError::NotFound(name)));
            }
            SnapshotRequest::Ack {
                session,
                notice,
                ok,
            } => {
                self.acknowledged.push(notice);
                if let Some((cut, _)) = &mut self.snapshot {
                    cut.ack(session, notice, ok);
                }
            }
            _ => {}
        }
        SnapshotReply::Done(Ok(()))
    }

    pub(super) fn begin_snapshot(&mut self, name: &str, now: Instant) {
        let new = NewSnapshot {
            volume: VOLUME,
            name: name.into(),
            nonce: now.0,
            is_temporary: false,
        };
        self.snapshot = Some((Cut::new(vec![new], now.0, now), now + MILLISECOND));
    }

    pub(super) fn timeout(&self) -> Option<Instant> {
        self.snapshot.as_ref().map(|(_, due)| *due)
    }

    /// Advances the snapshot in progress, and returns the notices to send.
    pub(super) fn tick(&mut self, now: Now) -> Vec<(SessionId, EraNotice)> {
        let (cut, due) = self.snapshot.as_mut().expect("its timer is due");
        *due = now.mono + MILLISECOND;
        let mut notices = Vec::new();
        let writers = self.writers.iter().map(|it| (*it, VOLUME)).collect();
        for action in cut.step(now.mono, &self.catalog, &writers) {
            match action {
                CutAction::Notify(session, notice) => notices.push((session, notice)),
                CutAction::Propose(entry) => self.catalog.apply(entry, now.wall).unwrap(),
                CutAction::Done(result) => {
                    self.snapshot = None;
                    self.snapshot_result = Some(result.map(|it| it[0].id).map_err(|it| it.error));
                }
            }
        }
        notices
    }
}

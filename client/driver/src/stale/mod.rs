//! Stands in for the master and the leaders below the client of a stale mount (docs/design/sessions.md#stale-mounts).
//!
//! The client mounts a snapshot of a cluster with one metadata region and one data region. Its session, leases and views
//! exist only here. When the replicas change, a new term invalidates its caches.

mod reader;
mod survey;

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_access::Access;
use polyfs_access::erasure::shards::ShardClient;
use polyfs_client::stale::{Sources, Staleness};
use polyfs_net::runtime::Runtime;
use polyfs_schema::admin;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, Renewal, ReplicaId, SessionId, VolumeId};
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine, ReplicaPlace};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::request::{
    Answer, DataReply, Leadership, LeaseSerial, MetaQuery, MetaReply, NameView, Refusal, Renewed,
    Request, RequestBody, Seen, Space, Views,
};
use polyfs_schema::snapshot::{Era, SnapshotInfo, SnapshotReply, SnapshotRequest, VolumeEra};
use polyfs_schema::time::{Instant, Timestamp};
use polyfs_schema::vfs::FsStats;

use self::reader::{RETRY, Reader};
pub use self::survey::StaleError;
use self::survey::Survey;

const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
/// No real node has this ID.
const NODE: NodeId = NodeId(0);
const META: GroupId = GroupId(1);
const DATA: GroupId = GroupId(2);
const EPOCH: Epoch = Epoch(1);

/// One volume, as the reachable nodes have it.
pub struct StaleVolume<R: Runtime> {
    access: Access<R>,
    shards: ShardClient<R>,
    id: VolumeId,
    root: Ino,
    /// Without a list of volumes, the name may have passed to a restored or copied volume at any time.
    has_catalog: bool,
    term: Mutex<Term>,
}

/// A period in which the surveys found no change.
struct Term {
    sources: Arc<Sources>,
    began: Instant,
    /// Its number keeps rising across terms.
    serial: LeaseSerial,
}

impl<R: Runtime> StaleVolume<R> {
    /// Surveys the nodes, and repeats that in the background until the result is dropped.
    ///
    /// # Errors
    /// If the reachable nodes do not have the volume's root directory.
    pub async fn find(access: Access<R>, name: String) -> Result<Arc<Self>, StaleError> {
        let survey = Survey::take(&access, &name).await?;
        let (id, root) = survey.volume(&name)?;
        let (runtime, now) = (access.runtime().clone(), access.runtime().now());
        // Serials must exceed those that the client of an upgraded mount has from its predecessor.
        let micros = now.wall.seconds.unsigned_abs() * 1_000_000 + u64::from(now.wall.nanos / 1000);
        let volume = Arc::new(Self {
            shards: ShardClient::new(access.clone()),
            access,
            id,
            root,
            has_catalog: survey.has_catalog(),
            term: Mutex::new(Term {
                sources: Arc::new(survey.into_sources()),
                began: now.mono,
                serial: LeaseSerial {
                    term: micros,
                    number: micros,
                },
            }),
        });
        if volume
            .reader()
            .meta(&MetaQuery::GetAttr { ino: root })
            .await
            .is_err()
        {
            return Err(StaleError::NoRoot(name));
        }
        runtime.spawn(Self::follow(Arc::downgrade(&volume), runtime.clone(), name));
        Ok(volume)
    }

    /// How old and how complete it was at the last survey.
    #[must_use]
    pub fn staleness(&self) -> Staleness {
        let mut staleness = self.reader().sources.staleness(self.id);
        staleness.horizon = staleness.horizon.filter(|_| self.has_catalog);
        staleness
    }

    pub(crate) const fn access(&self) -> &Access<R> {
        &self.access
    }

    fn reader(&self) -> Reader<'_, R> {
        Reader {
            access: &self.access,
            shards: &self.shards,
            sources: Arc::clone(&self.term.lock().sources),
        }
    }

    async fn follow(volume: Weak<Self>, runtime: R, name: String) {
        loop {
            runtime.sleep(SURVEY_INTERVAL).await;
            let Some(volume) = volume.upgrade() else {
                return;
            };
            // Without any node, calls wait for their timeout, as on other mounts.
            if let Ok(survey) = Survey::take(&volume.access, &name).await {
                let (sources, mut term) = (survey.into_sources(), volume.term.lock());
                if !sources.is_same_as(&term.sources) {
                    term.serial.term += 1;
                    term.began = runtime.now().mono;
                }
                term.sources = Arc::new(sources);
            }
        }
    }

    /// The master's response.
    pub(crate) fn master(&self, request: &MasterRequest) -> MasterReply {
        let (renewal, root) = (Renewal(1), self.root);
        let line = |group, space, places| RegionLine {
            group,
            space,
            places,
            epoch: EPOCH,
            replicas: vec![ReplicaPlace {
                replica: ReplicaId(0),
                node: NODE,
            }],
            leader: Some(NODE),
        };
        match request {
            MasterRequest::OpenSession { .. } => MasterReply::Opened {
                session: SessionId(u64::MAX),
                renewal,
                root,
            },
            MasterRequest::Renew { .. } => MasterReply::Renewed {
                renewal,
                map: 1,
                low_on_space: false,
            },
            MasterRequest::CloseSession { .. } => MasterReply::Closed,
            MasterRequest::Map | MasterRequest::MapSince { .. } => MasterReply::Map {
                version: 1,
                lines: vec![
                    line(META, Space::Meta, Places::ALL),
                    line(DATA, Space::Data, Places::DATA),
                ],
            },
            MasterRequest::Stats => MasterReply::Stats(FsStats::default()),
            MasterRequest::Operator(admin::Request::Snapshot(SnapshotRequest::Mount {
                name,
                ..
            })) => {
                let snapshot = SnapshotInfo {
                    id: VolumeEra {
                        volume: self.id,
                        era: Era(0),
                    },
                    name: name.clone(),
                    created: Timestamp::default(),
                    nonce: 0,
                    is_temporary: true,
                    holders: [].into(),
                };
                MasterReply::Operator(admin::Answer::Snapshot(SnapshotReply::Snapshot(Ok(
                    snapshot,
                ))))
            }
            _ => MasterReply::NoVolume,
        }
    }

    /// The response to a lease frame.
    pub(crate) fn renew(&self) -> Vec<Renewed> {
        let term = self.term.lock().serial.term;
        vec![Renewed {
            by: Leadership { group: META, term },
            waits: false,
            taken: Vec::new(),
            epoch: EPOCH,
            places: Places::ALL,
            recalled: Vec::new(),
        }]
    }

    /// A leader's response, and its payload.
    pub(crate) async fn respond(&self, request: &Request) -> (Answer, Bytes) {
        let answer = match request.body.plain() {
            RequestBody::MetaQuery(query) => {
                self.meta(query, request.header.aside.generation > 0).await
            }
            RequestBody::DataQuery(query) => match self.reader().data(query).await {
                Ok(bytes) => return (Answer::Data(Ok(DataReply::Done)), bytes),
                Err(RETRY) => Answer::Refused(Refusal::Busy),
                Err(error) => Answer::Data(Err(error)),
            },
            RequestBody::DataOp(_) => Answer::Data(Err(FsError::ReadOnly)),
            _ => Answer::Meta(Err(FsError::ReadOnly)),
        };
        (answer, Bytes::new())
    }

    async fn meta(&self, query: &MetaQuery, wants_views: bool) -> Answer {
        let (serial, began) = {
            let mut term = self.term.lock();
            (term.serial.advance(), term.began)
        };
        // A lease of an earlier term must expire, or the client would keep the file's content.
        if matches!(query, MetaQuery::Open { held: Some(claim), .. } if claim.serial.term < serial.term)
            && self.access.runtime().now().mono < began + LEASE_TERM
        {
            return Answer::Refused(Refusal::Busy);
        }
        let mut reply = match self.reader().meta(query).await {
            Ok(reply) => reply,
            Err(RETRY) => return Answer::Refused(Refusal::Busy),
            Err(error) => return Answer::Meta(Err(error)),
        };
        if let MetaReply::Inode {
            grant: Some(grant), ..
        } = &mut reply
        {
            // The data may change without the inode, and the inode may come from an older replica than before.
            (grant.serial, grant.content) = (serial, serial.number);
        }
        let views = wants_views.then(|| views_of(query, &reply, serial));
        Answer::Meta(Ok(reply)).with_views(views)
    }
}

/// What the client may cache of a reply.
fn views_of(query: &MetaQuery, reply: &MetaReply, serial: LeaseSerial) -> Views {
    let (mut names, mut attrs) = (Vec::new(), Vec::new());
    let mut add_name = |dir: &Ino, name: &[u8], ino, kind| {
        names.push(NameView {
            dir: *dir,
            name: name.to_vec(),
            seen: Some(Seen { ino, kind }),
        });
    };
    match (query, reply) {
        (MetaQuery::Lookup { dir, name, .. }, MetaReply::Inode { attr, .. }) => {
            add_name(dir, name, attr.ino, attr.kind);
            attrs.push(attr.clone());
        }
        (MetaQuery::Lookup { dir, name, .. }, MetaReply::Elsewhere { seen }) => {
            add_name(dir, name, seen.ino, seen.kind)
        }
        (MetaQuery::ReadDir { dir, .. }, MetaReply::Entries { entries, .. }) => {
            for entry in entries {
                add_name(dir, &entry.name, entry.ino, entry.kind);
                attrs.extend(entry.attr.clone());
            }
        }
        (_, MetaReply::Inode { attr, .. }) => attrs.push(attr.clone()),
        _ => {}
    }
    Views {
        serial,
        names,
        attrs,
        parts: Vec::new(),
    }
}

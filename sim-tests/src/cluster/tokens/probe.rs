//! A client without the mount's own checks, and the isolation checker: the requests that nodes must refuse a token.

use polyfs_access::Access;
use polyfs_net::Runtime as _;
use polyfs_net::wire::Reply;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::attr::{Attr, FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, Renewal, SessionId};
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::{Cookie, Ino, NameHash, Place};
use polyfs_schema::request::{
    Answer, Aside, ChunkName, DataOp, DataQuery, Header, LeaseKind, MetaOp, MetaQuery, MetaReply,
    Refusal, Request, RequestBody, Seen, SlotUse, Space,
};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::RenameMode;

use crate::cluster::POLL_INTERVAL;
use crate::file;

/// The one file in each volume's root.
pub(super) const FILE: &str = "file";

/// A request, and the place that selects its region.
pub(super) type Routed = (Place, RequestBody);

/// The inodes and the first chunk of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Contents {
    root: Attr,
    file: Attr,
    pub(super) chunk: ChunkName,
}

fn query(ino: Ino, query: MetaQuery) -> Routed {
    (ino.place(), RequestBody::MetaQuery(query))
}

fn operation(op: MetaOp) -> Routed {
    (op.first_place(), RequestBody::MetaOp(op))
}

fn lookup(root: &Attr, lease: Option<LeaseKind>) -> Routed {
    let (dir, salt, name) = (root.ino, root.salt, FILE.into());
    let place = NameHash::of(salt, FILE.as_bytes()).place(dir);
    (
        place,
        RequestBody::MetaQuery(MetaQuery::Lookup {
            dir,
            salt,
            name,
            lease,
        }),
    )
}

#[rustfmt::skip]
impl Contents {
    pub(super) fn read(&self, fence: Fence) -> Routed {
        let read = DataQuery::Read { chunk: self.chunk, fence, offset: 0, len: 16, absent_is_hole: false, led: None };
        (self.chunk.place(), RequestBody::DataQuery(read))
    }

    /// The attributes that no refused request may change. Fences rise with any failover.
    pub(super) fn fingerprint(&self) -> impl PartialEq + std::fmt::Debug + use<> {
        ([&self.root, &self.file].map(|attr| (attr.ino, attr.mode, attr.nlink, attr.size, attr.mtime)), self.chunk)
    }

    /// Requests that need read access to this volume.
    pub(super) fn reads(&self) -> Vec<Routed> {
        let (dir, ino) = (self.root.ino, self.file.ino);
        vec![
            self.read(self.file.fence),
            lookup(&self.root, None),
            query(dir, MetaQuery::ReadDir { dir, cookie: Cookie(0), limit: 9, plus: true }),
            query(dir, MetaQuery::Part { dir }),
            query(ino, MetaQuery::GetAttr { ino }),
            query(ino, MetaQuery::Map { ino, from: 0 }),
            query(ino, MetaQuery::ListXattr { ino }),
            query(dir, MetaQuery::PrefetchFiles { first: dir, others: vec![] }),
        ]
    }

    /// Requests that need write access to this volume.
    pub(super) fn writes(&self) -> Vec<Routed> {
        let (dir, salt, ino, chunk, fence) = (self.root.ino, self.root.salt, self.file.ino, self.chunk, self.file.fence);
        let new = file::new(FileKind::Regular);
        vec![
            lookup(&self.root, Some(LeaseKind::Exclusive)),
            query(ino, MetaQuery::Open { ino, lease: LeaseKind::Exclusive, patient: true, held: None }),
            operation(MetaOp::Make { dir, salt, name: "new".into(), new, home: None, exclusive: true, lease: None }),
            operation(MetaOp::Unlink { dir, salt, name: FILE.into() }),
            operation(MetaOp::SetAttr { ino, set: SetAttr { mode: Some(0o777), ..SetAttr::default() } }),
            (chunk.place(), RequestBody::DataOp(DataOp::Write { chunk, fence, offset: 0 })),
            (chunk.place(), RequestBody::DataOp(DataOp::Zero { chunk, fence, offset: 0, len: 16 })),
        ]
    }

    /// Requests that need the cluster secret.
    pub(super) fn privileged(&self) -> Vec<Routed> {
        let (ino, chunk, session) = (self.file.ino, self.chunk, SessionId(1));
        vec![
            query(ino, MetaQuery::Audit { from: vec![0], to: vec![255], limit: 9, keys_only: false }),
            operation(MetaOp::Takeover { ino, dead: session }),
            operation(MetaOp::EndSession { session, unheard: true }),
            (chunk.place(), RequestBody::DataQuery(DataQuery::List { after: None, limit: 9 })),
            (chunk.place(), RequestBody::DataOp(DataOp::Delete { chunks: vec![chunk] })),
        ]
    }

    /// Requests that begin in this volume and reach into `other`.
    pub(super) fn crossings(&self, other: &Self) -> Vec<Routed> {
        let (dir, salt, to_dir, to_salt) = (self.root.ino, self.root.salt, other.root.ino, other.root.salt);
        let [source, target] = [self, other].map(|it| Seen { ino: it.file.ino, kind: it.file.kind });
        let (name, to_name, mode) = (FILE.into(), FILE.into(), RenameMode::Exchange);
        vec![
            operation(MetaOp::Link { dir, salt, name: "link".into(), target }),
            operation(MetaOp::Rename { dir, salt, name, source, to_dir, to_salt, to_name, target: Some(target), mode }),
        ]
    }

    /// A request for an inode that does not exist yet.
    pub(super) fn missing(&self) -> Routed {
        let ino = Ino(self.file.ino.0 + 1000);
        query(ino, MetaQuery::Map { ino, from: 0 })
    }
}

/// Retries until the master responds.
pub(super) async fn ask_master(access: &Access<SimRuntime>, request: MasterRequest) -> MasterReply {
    loop {
        if let Some(reply) = access.ask_master(request.clone()).await {
            return reply;
        }
    }
}

/// Sends raw requests in a session.
pub(super) struct Probe {
    access: Access<SimRuntime>,
    pub(super) session: SessionId,
    sequence: u64,
}

impl Probe {
    pub(super) fn in_session(access: &Access<SimRuntime>, session: SessionId) -> Self {
        Self {
            access: access.clone(),
            session,
            sequence: 0,
        }
    }

    /// Asks for a writable session; returns it with the volume's root, or `None` if the master refuses.
    pub(super) async fn open(access: &Access<SimRuntime>, volume: &str) -> Option<(Self, Ino)> {
        let request = MasterRequest::OpenSession {
            volume: volume.into(),
            read_only: false,
            nonce: access.runtime().random(),
        };
        match ask_master(access, request).await {
            MasterReply::Opened { session, root, .. } => {
                Some((Self::in_session(access, session), root))
            }
            _ => None,
        }
    }

    /// The first response that does not ask for a retry.
    pub(super) async fn send(&mut self, (place, body): &Routed) -> Answer {
        let is_data = matches!(
            body.plain(),
            RequestBody::DataOp(_) | RequestBody::DataQuery(_)
        );
        let space = if is_data { Space::Data } else { Space::Meta };
        let (session, renewal) = (self.session, Renewal(0));
        self.sequence += 1;
        let slot = Some(SlotUse {
            slot: 0,
            sequence: self.sequence,
        });
        let mut attempt = 0;
        loop {
            ask_master(&self.access, MasterRequest::Renew { session, renewal }).await;
            let MasterReply::Map { lines, .. } = ask_master(&self.access, MasterRequest::Map).await
            else {
                panic!("the master sent no map");
            };
            let line = lines
                .iter()
                .find(|line| line.space == space && line.places.contains(*place));
            let line = line.expect("regions cover all places");
            let header = Header {
                group: line.group,
                epoch: line.epoch,
                session,
                renewal,
                slot,
                seen: Timestamp::default(),
                aside: Aside::default(),
            };
            let (node, body) = (
                line.replicas[attempt % line.replicas.len()].node,
                body.clone(),
            );
            let response =
                self.access
                    .request_once(node, Request { header, body }, REQUEST_DEADLINE);
            if let Some(answer) = response.await.and_then(|(reply, _)| final_answer(reply)) {
                return answer;
            }
            attempt += 1;
            self.access.runtime().sleep(POLL_INTERVAL / 10).await;
        }
    }

    /// Requires that each request has one of these outcomes.
    pub(super) async fn expect(&mut self, requests: Vec<Routed>, outcomes: &[Result<(), FsError>]) {
        for request in requests {
            let outcome = match self.send(&request).await {
                Answer::Meta(result) => result.map(drop),
                Answer::Data(result) => result.map(drop),
                other => panic!("{request:?} got {other:?}"),
            };
            assert!(
                outcomes.contains(&outcome),
                "token isolation: {request:?} got {outcome:?}, not one of {outcomes:?}"
            );
        }
    }

    pub(super) async fn expect_refusal(&mut self, requests: Vec<Routed>, refusal: Refusal) {
        for request in requests {
            assert_eq!(
                self.send(&request).await,
                Answer::Refused(refusal.clone()),
                "token isolation: {request:?}"
            );
        }
    }

    async fn attr(&mut self, request: Routed) -> Attr {
        match self.send(&request).await {
            Answer::Meta(Ok(MetaReply::Inode { attr, .. })) => attr,
            other => panic!("{request:?} got {other:?}"),
        }
    }

    pub(super) async fn contents(&mut self, root: Ino) -> Contents {
        let root = self
            .attr(query(root, MetaQuery::GetAttr { ino: root }))
            .await;
        let file = self.attr(lookup(&root, None)).await;
        let ino = file.ino;
        let version = match self
            .send(&query(ino, MetaQuery::Map { ino, from: 0 }))
            .await
        {
            Answer::Meta(Ok(MetaReply::Map { runs, .. })) => runs[0].version,
            other => panic!("the chunk map is {other:?}"),
        };
        let chunk = ChunkName {
            ino,
            version,
            number: 0,
        };
        Contents { root, file, chunk }
    }
}

fn final_answer(reply: Reply) -> Option<Answer> {
    match reply {
        Reply::Answer(
            answer @ Answer::Refused(Refusal::SessionEnded | Refusal::Fenced | Refusal::Changed),
        ) => Some(answer),
        Reply::Answer(Answer::Refused(_)) => None,
        Reply::Answer(answer) => Some(answer.and_its_views().0),
        _ => None,
    }
}

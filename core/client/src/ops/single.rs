//! Calls that usually need one request. A second fetches attributes that the first response lacks.

use alloc::boxed::Box;

use polyfs_schema::attr::{Attr, FileKind, Name};
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Ino, Salt};
use polyfs_schema::request::{LeaseKind, MetaOp, MetaQuery, MetaReply, RequestBody, Seen};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Reply;

use super::machine::{BarrierFor, Next, Op, OpContext, OpEvent};
use crate::diagnosis::{IoCause, Resource};

/// Builds the request from the directory's salt.
type Build = Box<dyn Fn(Salt) -> RequestBody + Send>;

/// A call that needs one request.
pub(crate) struct Single {
    dir: Option<Ino>,
    build: Build,
    /// The inode whose attributes to fetch if the response has none.
    attr_of: Option<Ino>,
    /// The name that changes.
    name: Option<(Ino, Name)>,
    opens: bool,
    /// An inode to stat first, which makes other mounts commit their writes to it.
    settles: Option<Ino>,
}

impl Single {
    /// A query of an inode.
    pub(crate) fn query(query: MetaQuery) -> Self {
        Self::fixed(RequestBody::MetaQuery(query))
    }

    /// An operation on an inode.
    pub(crate) fn op(op: MetaOp) -> Self {
        Self::fixed(RequestBody::MetaOp(op))
    }

    fn fixed(body: RequestBody) -> Self {
        Self {
            dir: None,
            build: Box::new(move |_| body.clone()),
            attr_of: None,
            name: None,
            opens: false,
            settles: None,
        }
    }

    /// An operation on an inode that replies with its attributes.
    pub(crate) fn op_with_attr(ino: Ino, op: MetaOp) -> Self {
        Self {
            attr_of: Some(ino),
            ..Self::op(op)
        }
    }

    /// Waits for other mounts' buffered writes, whose commit would undo the operation.
    pub(crate) fn after_writes_of_others(self, ino: Ino) -> Self {
        let settles = Some(ino);
        Self { settles, ..self }
    }

    /// An operation on a name in a directory.
    pub(crate) fn named(
        dir: Ino,
        name: Name,
        build: impl Fn(Salt, Name) -> MetaOp + Send + 'static,
    ) -> Self {
        let key = (dir, name.clone());
        Self {
            dir: Some(dir),
            build: Box::new(move |salt| RequestBody::MetaOp(build(salt, name.clone()))),
            attr_of: None,
            name: Some(key),
            opens: false,
            settles: None,
        }
    }

    /// Opens an inode.
    pub(crate) fn open(ino: Ino, lease: LeaseKind) -> Self {
        let query = MetaQuery::Open {
            ino,
            lease,
            patient: false,
            held: None,
        };
        Self {
            opens: true,
            ..Self::query(query)
        }
    }

    fn answered(&self, reply: MetaReply) -> Next {
        let reply = match reply {
            MetaReply::Done => match self.attr_of {
                Some(ino) => {
                    return Next::Request(RequestBody::MetaQuery(MetaQuery::GetAttr { ino }));
                }
                None => Reply::Done,
            },
            MetaReply::Granted(grant) if self.opens => {
                return Next::Opened {
                    attr: grant.attr.clone(),
                    grant: Some(grant),
                    created: None,
                };
            }
            MetaReply::Inode { attr, grant } if self.opens => {
                return Next::Opened {
                    attr,
                    grant,
                    created: None,
                };
            }
            MetaReply::Inode { attr, .. }
            | MetaReply::Made { attr, .. }
            | MetaReply::Content { attr, .. } => Reply::Attr(attr),
            MetaReply::Granted(grant) => Reply::Attr(grant.attr),
            MetaReply::Bytes(bytes) => Reply::Data(bytes),
            MetaReply::Names(names) => Reply::Names(names),
            MetaReply::Lock(lock) => Reply::Lock(lock),
            MetaReply::Elsewhere { .. }
            | MetaReply::Reserved(_)
            | MetaReply::Batch(_)
            | MetaReply::Map { .. }
            | MetaReply::Grants(_)
            | MetaReply::Clone(_)
            | MetaReply::Feed(_)
            | MetaReply::Entries { .. }
            | MetaReply::Named(_)
            | MetaReply::Part(_)
            | MetaReply::LocksGiven { .. }
            | MetaReply::Deferred(_)
            | MetaReply::LocksAreYours { .. }
            | MetaReply::Records(_) => return Next::fail(FsError::Io),
        };
        Next::Done(Ok(reply))
    }
}

impl core::fmt::Debug for Single {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Single").field("dir", &self.dir).finish()
    }
}

impl Op for Single {
    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        if let (OpEvent::Start | OpEvent::Changed | OpEvent::Woken, Some(ino)) =
            (&event, self.settles)
        {
            return Next::Request(RequestBody::MetaQuery(MetaQuery::GetAttr { ino }));
        }
        match event {
            OpEvent::Meta(Ok(_)) if self.settles.take().is_some() => self.next(cx, OpEvent::Start),
            OpEvent::Start | OpEvent::Changed | OpEvent::Woken => {
                let salt = match self.dir {
                    None => Salt::default(),
                    Some(dir) => match cx.hints.salt(dir) {
                        Some(salt) => salt,
                        None => return Next::Salt(dir),
                    },
                };
                Next::Request((self.build)(salt))
            }
            OpEvent::Meta(Ok(reply)) => {
                if let Some((dir, name)) = &self.name {
                    cx.hints.forget_name(*dir, name);
                }
                self.answered(reply)
            }
            OpEvent::Meta(Err(error)) => Next::fail(error),
            OpEvent::Stats(_) => Next::fail(FsError::Io),
        }
    }
}

/// Finds a name.
#[derive(Debug)]
pub(crate) struct Lookup {
    pub(crate) dir: Ino,
    pub(crate) name: Name,
    pub(crate) found: bool,
    /// Remaining retries.
    pub(crate) looks: u32,
}

impl Lookup {
    fn again(&mut self, cx: &OpContext<'_>) -> Next {
        self.looks -= 1;
        self.found = false;
        self.look(cx)
    }

    fn look(&self, cx: &OpContext<'_>) -> Next {
        let Some(salt) = cx.hints.salt(self.dir) else {
            return Next::Salt(self.dir);
        };
        Next::Request(RequestBody::MetaQuery(MetaQuery::Lookup {
            dir: self.dir,
            salt,
            name: self.name.clone(),
            lease: cx
                .hints
                .open_predictor
                .expects_open()
                .then_some(LeaseKind::Shared),
        }))
    }
}

impl Op for Lookup {
    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        match event {
            OpEvent::Start | OpEvent::Changed | OpEvent::Woken => self.look(cx),
            // The name was removed between the two requests.
            OpEvent::Meta(Ok(MetaReply::Inode { attr, .. }))
                if attr.nlink == 0 && self.found && self.looks > 0 =>
            {
                self.again(cx)
            }
            OpEvent::Meta(Err(FsError::NotFound)) if self.found && self.looks > 0 => self.again(cx),
            OpEvent::Meta(Ok(MetaReply::Inode { attr, .. })) => {
                let seen = Seen {
                    ino: attr.ino,
                    kind: attr.kind,
                };
                cx.hints.note_name(self.dir, &self.name, Some(seen));
                // A cached lookup could not have carried a lease.
                if cx.answered.is_some() && attr.kind == FileKind::Regular {
                    cx.hints.open_predictor.looked_up(attr.ino);
                }
                Next::Done(Ok(Reply::Attr(attr)))
            }
            OpEvent::Meta(Ok(MetaReply::Elsewhere { seen })) => {
                cx.hints.note_name(self.dir, &self.name, Some(seen));
                self.found = true;
                Next::Request(RequestBody::MetaQuery(MetaQuery::GetAttr { ino: seen.ino }))
            }
            OpEvent::Meta(Err(error)) => {
                if error == FsError::NotFound {
                    cx.hints.note_name(self.dir, &self.name, None);
                    // The inode is gone, so the name was removed or replaced.
                    if self.found {
                        self.found = false;
                        return self.look(cx);
                    }
                }
                Next::fail(error)
            }
            OpEvent::Meta(Ok(_)) | OpEvent::Stats(_) => Next::fail(FsError::Io),
        }
    }
}

/// statfs(2).
#[derive(Debug)]
pub(crate) struct Stats {
    /// When the call began.
    pub(crate) since: Instant,
}

impl Op for Stats {
    fn sleeps_for(&self) -> Resource {
        Resource::Master
    }

    fn cancel(&mut self, _waiting: bool) -> Option<Next> {
        Some(Next::fail(FsError::Interrupted))
    }

    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        match event {
            OpEvent::Start | OpEvent::Woken | OpEvent::Changed => {
                if cx.now < cx.deadlines.after(self.since) {
                    Next::Stats
                } else {
                    Next::GiveUp(IoCause::TimedOut(Resource::Master.into()))
                }
            }
            OpEvent::Stats(stats) => Next::Done(Ok(Reply::Stats(stats))),
            OpEvent::Meta(_) => Next::fail(FsError::Io),
        }
    }
}

/// link(2). The request must name the inode's kind.
#[derive(Debug)]
pub(crate) struct Link {
    ino: Ino,
    dir: Ino,
    name: Name,
    stage: LinkStage,
}

impl Link {
    pub(crate) const fn new(ino: Ino, dir: Ino, name: Name) -> Self {
        Self {
            ino,
            dir,
            name,
            stage: LinkStage::Start,
        }
    }

    const fn get_attr(&self) -> Next {
        Next::Request(RequestBody::MetaQuery(MetaQuery::GetAttr { ino: self.ino }))
    }

    fn request(&mut self, cx: &OpContext<'_>) -> Next {
        let Some(salt) = cx.hints.salt(self.dir) else {
            return Next::Salt(self.dir);
        };
        let Some(kind) = cx.hints.kind(self.ino) else {
            self.stage = LinkStage::Kind;
            return self.get_attr();
        };
        self.stage = LinkStage::Link(kind);
        Next::Request(RequestBody::MetaOp(MetaOp::Link {
            dir: self.dir,
            salt,
            name: self.name.clone(),
            target: Seen {
                ino: self.ino,
                kind,
            },
        }))
    }
}

impl Op for Link {
    fn cancel(&mut self, _waiting: bool) -> Option<Next> {
        (self.stage == LinkStage::WriteBack).then(|| Next::fail(FsError::Interrupted))
    }

    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        match (event, self.stage) {
            // A link publishes a temporary file, whose content must be durable before its name is.
            (_, LinkStage::Start) => {
                self.stage = LinkStage::WriteBack;
                let purpose = BarrierFor::NewName { fail_on_loss: true };
                Next::Barrier(alloc::vec![self.ino], purpose)
            }
            (OpEvent::Meta(Ok(_)), LinkStage::WriteBack) => {
                self.stage = LinkStage::Kind;
                self.next(cx, OpEvent::Start)
            }
            (OpEvent::Start | OpEvent::Changed | OpEvent::Woken, _) => self.request(cx),
            // The link succeeded, although all names have been removed since.
            (OpEvent::Meta(Err(FsError::NotFound)), LinkStage::Attr(kind)) => {
                cx.hints.forget_name(self.dir, &self.name);
                Next::Done(Ok(Reply::Attr(Attr::of_removed(self.ino, kind))))
            }
            (OpEvent::Meta(Err(error)), _) => Next::fail(error),
            (OpEvent::Meta(Ok(MetaReply::Inode { .. })), LinkStage::Kind) => self.request(cx),
            (
                OpEvent::Meta(Ok(MetaReply::Inode { attr, .. } | MetaReply::Made { attr, .. })),
                _,
            ) => {
                cx.hints.forget_name(self.dir, &self.name);
                Next::Done(Ok(Reply::Attr(attr)))
            }
            // A cross-region link returns no attributes.
            (
                OpEvent::Meta(Ok(MetaReply::Done | MetaReply::Elsewhere { .. })),
                LinkStage::Link(kind),
            ) => {
                self.stage = LinkStage::Attr(kind);
                self.get_attr()
            }
            (OpEvent::Meta(Ok(_)) | OpEvent::Stats(_), _) => Next::fail(FsError::Io),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkStage {
    Start,
    WriteBack,
    Kind,
    Link(FileKind),
    Attr(FileKind),
}

//! Creates inodes, using reserved numbers for scattered directories (P4), and lists directories across regions.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::attr::{Attr, FileKind, Name, NewInode};
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Cookie, Ino, NameHash, Place, Places, Salt};
use polyfs_schema::request::{LeaseKind, MetaOp, MetaQuery, MetaReply, RequestBody, Seen};
use polyfs_schema::vfs::{DirEntry, Reply};

use super::machine::{Next, Op, OpContext, OpEvent};
use crate::diagnosis::IoCause;

/// Numbers reserved at once.
const RESERVE_COUNT: usize = 4;
/// Retries after a reserved inode number proved unusable.
const DRAWS_MAX: u32 = 8;

/// mkdir, mknod, symlink, create.
#[derive(Debug)]
pub(crate) struct Make {
    pub(crate) dir: Ino,
    pub(crate) name: Name,
    pub(crate) new: NewInode,
    pub(crate) umask: u16,
    pub(crate) temporary: bool,
    pub(crate) exclusive: bool,
    /// The lease that a create requests.
    pub(crate) lease: Option<LeaseKind>,
    pub(crate) draws: u32,
    /// The name exists, and its inode is being opened in another region.
    pub(crate) found: bool,
}

impl Make {
    /// Creates an inode without opening it.
    pub(crate) const fn new(dir: Ino, name: Name, new: NewInode, umask: u16) -> Self {
        Self {
            dir,
            name,
            new,
            umask,
            temporary: false,
            exclusive: true,
            lease: None,
            draws: 0,
            found: false,
        }
    }

    /// Whether another user created the file after the kernel's lookup, so that permissions are unchecked. ESTALE makes
    /// the kernel retry.
    fn is_for_others(&self, attr: &Attr) -> bool {
        let caller = self.new.uid;
        self.lease.is_some() && caller != 0 && caller != attr.uid
    }

    /// Whether the entry's region places the new directory. The top level is scattered, to spread load.
    fn stays_with_parent(&self, cx: &OpContext<'_>, salt: Salt) -> bool {
        let place = NameHash::of(salt, &self.name).place(self.dir);
        self.draws == 0
            && !cx.hints.scatters_dirs
            && cx.root != Some(self.dir)
            && cx.regions.has_spare_buckets(place)
    }

    fn request(&mut self, cx: &mut OpContext<'_>) -> Next {
        let Some(salt) = cx.hints.salt(self.dir) else {
            return Next::Salt(self.dir);
        };
        let mut home = None;
        if self.new.kind == FileKind::Directory && !self.stays_with_parent(cx, salt) {
            let Some(ino) = cx.hints.reserved_dirs.pop() else {
                return self.reserve(cx);
            };
            home = Some((ino, Salt(cx.rng.next())));
        }
        let (name, new) = (self.name.clone(), self.new.clone());
        let Self {
            dir,
            exclusive,
            lease,
            umask,
            ..
        } = *self;
        let op = if self.temporary && name.is_empty() {
            MetaOp::MakeTemporary {
                dir,
                salt,
                new,
                umask,
                linkable: !exclusive,
                lease,
            }
        } else if new.mode & umask != 0 {
            MetaOp::MakeWithUmask {
                dir,
                salt,
                name,
                new,
                home,
                exclusive,
                lease,
                umask,
            }
        } else {
            MetaOp::Make {
                dir,
                salt,
                name,
                new,
                home,
                exclusive,
                lease,
            }
        };
        Next::Request(RequestBody::MetaOp(op))
    }

    fn reserve(&mut self, cx: &mut OpContext<'_>) -> Next {
        self.draws += 1;
        if self.draws > DRAWS_MAX {
            return Next::GiveUp(IoCause::Contention);
        }
        let buckets = cx.regions.draw_buckets(cx.rng, RESERVE_COUNT);
        if buckets.is_empty() {
            return Next::Sleep(Duration::from_millis(100));
        }
        Next::Request(RequestBody::MetaOp(MetaOp::Reserve { buckets }))
    }
}

impl Op for Make {
    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        match event {
            OpEvent::Start | OpEvent::Woken => self.request(cx),
            OpEvent::Changed => {
                self.draws += 1;
                if self.draws > DRAWS_MAX {
                    return Next::GiveUp(IoCause::Contention);
                }
                self.request(cx)
            }
            OpEvent::Meta(Ok(MetaReply::Reserved(inos))) => {
                cx.hints.reserved_dirs.extend(inos);
                self.request(cx)
            }
            // The name exists and its inode is in another region: a non-exclusive create opens it.
            OpEvent::Meta(Ok(MetaReply::Elsewhere { seen })) => match self.lease {
                None => Next::fail(FsError::Exists),
                Some(_) if seen.kind == FileKind::Directory => Next::fail(FsError::IsDirectory),
                // The kernel looks again, and follows or opens what it finds itself.
                Some(_) if seen.kind != FileKind::Regular => Next::fail(FsError::Stale),
                Some(lease) => {
                    self.found = true;
                    Next::Request(RequestBody::MetaQuery(MetaQuery::Open {
                        ino: seen.ino,
                        lease,
                        patient: false,
                        held: None,
                    }))
                }
            },
            // The name was removed between the two requests.
            OpEvent::Meta(Ok(MetaReply::Inode { attr, .. }))
                if attr.nlink == 0 && self.draws < DRAWS_MAX =>
            {
                self.draws += 1;
                self.request(cx)
            }
            OpEvent::Meta(Ok(
                MetaReply::Inode { attr, .. }
                | MetaReply::Made {
                    attr,
                    existed: true,
                    ..
                },
            )) if self.is_for_others(&attr) => {
                cx.hints.forget_name(self.dir, &self.name);
                Next::fail(FsError::Stale)
            }
            OpEvent::Meta(Ok(MetaReply::Inode { attr, grant })) => Next::Opened {
                attr,
                grant,
                created: Some(false),
            },
            OpEvent::Meta(Ok(MetaReply::Made {
                attr,
                existed,
                grant,
            })) => {
                let seen = Seen {
                    ino: attr.ino,
                    kind: attr.kind,
                };
                cx.hints.note_name(self.dir, &self.name, Some(seen));
                if self.lease.is_none() {
                    return Next::Done(Ok(Reply::Attr(attr)));
                }
                Next::Opened {
                    attr,
                    grant,
                    created: Some(!existed),
                }
            }
            // The inode is gone, so the name was removed or replaced.
            OpEvent::Meta(Err(FsError::NotFound)) if self.found => {
                self.found = false;
                self.next(cx, OpEvent::Changed)
            }
            OpEvent::Meta(Err(error)) => {
                cx.hints.forget_name(self.dir, &self.name);
                Next::fail(error)
            }
            OpEvent::Meta(Ok(_)) | OpEvent::Stats(_) => Next::fail(FsError::Io),
        }
    }
}

/// getdents(2).
#[derive(Debug)]
pub(crate) struct ReadDir {
    pub(crate) dir: Ino,
    pub(crate) cookie: Cookie,
    pub(crate) limit: u32,
    pub(crate) plus: bool,
    pub(crate) entries: Vec<DirEntry>,
    /// Where the next request goes; `None` before the first.
    pub(crate) at: Option<Place>,
}

impl ReadDir {
    fn request(&self, at: Place) -> Next {
        let have = u32::try_from(self.entries.len()).unwrap_or(u32::MAX);
        let query = MetaQuery::ReadDir {
            dir: self.dir,
            cookie: self.cookie.max(Cookie::DOT_DOT),
            limit: self.limit - have,
            plus: self.plus,
        };
        Next::RequestAt(at, RequestBody::MetaQuery(query))
    }

    fn full(&self) -> bool {
        u32::try_from(self.entries.len()).is_ok_and(|have| have >= self.limit)
    }

    fn dots(&mut self, parent: Ino) {
        for (cookie, name, ino) in [
            (Cookie::DOT, &b"."[..], self.dir),
            (Cookie::DOT_DOT, &b".."[..], parent),
        ] {
            if self.cookie < cookie && !self.full() {
                self.cookie = cookie;
                self.entries.push(DirEntry {
                    cookie,
                    name: name.to_vec(),
                    ino,
                    kind: FileKind::Directory,
                    attr: None,
                });
            }
        }
    }

    fn done(&mut self) -> Next {
        Next::Done(Ok(Reply::Entries(core::mem::take(&mut self.entries))))
    }

    fn walk(&mut self, at: Place) -> Next {
        self.at = Some(at);
        if self.full() {
            return self.done();
        }
        self.request(at)
    }

    fn entries(&mut self, more: Vec<DirEntry>, end: bool, answered: Option<Places>) -> Next {
        if let Some(last) = more.last() {
            self.cookie = last.cookie;
        }
        self.entries.extend(more);
        if self.full() {
            return self.done();
        }
        let at = self.at.expect("asked before answered");
        if !end {
            return self.walk(at.max(self.cookie.place(self.dir)));
        }
        let bucket = self.dir.bucket().places();
        let next = answered.map_or(bucket.end, |places| places.end);
        if next >= bucket.end {
            return self.done();
        }
        self.walk(Place(next))
    }
}

impl Op for ReadDir {
    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        match event {
            OpEvent::Start | OpEvent::Changed | OpEvent::Woken => {
                if self.cookie < Cookie::DOT_DOT {
                    let query = MetaQuery::GetAttr { ino: self.dir };
                    return Next::Request(RequestBody::MetaQuery(query));
                }
                self.walk(self.cookie.place(self.dir).max(self.dir.place()))
            }
            OpEvent::Meta(Ok(MetaReply::Inode { attr, .. })) => {
                if attr.kind != FileKind::Directory {
                    return Next::fail(FsError::NotDirectory);
                }
                self.dots(attr.parent);
                self.walk(Place(self.dir.bucket().places().start))
            }
            OpEvent::Meta(Ok(MetaReply::Entries { entries, end })) => {
                cx.hints
                    .walk_predictor
                    .listed(cx.now, self.dir, self.cookie, &entries);
                self.entries(entries, end, cx.answered)
            }
            OpEvent::Meta(Err(error)) => Next::fail(error),
            OpEvent::Meta(Ok(_)) | OpEvent::Stats(_) => Next::fail(FsError::Io),
        }
    }
}

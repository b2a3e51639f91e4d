//! Reads of extended attributes that depend on cached state.

use polyfs_schema::acl::AclKind;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::MetaQuery;
use polyfs_schema::vfs::Reply;

use super::machine::{Next, Op, OpContext, OpEvent};
use super::single::Single;

/// Reads an ACL. The kernel does so in most permission checks, so the inode's view answers where it can.
#[derive(Debug)]
pub(crate) struct GetAcl {
    pub(crate) ino: Ino,
    pub(crate) kind: AclKind,
    /// The inode's mode and change number, if it has a valid view.
    pub(crate) view: Option<(u16, u64)>,
}

impl Op for GetAcl {
    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        let Self { ino, kind, view } = *self;
        if let (OpEvent::Start, Some((mode, change))) = (&event, view) {
            if mode & kind.flag() == 0 {
                return Next::fail(FsError::NoData);
            }
            if let Some(acl) = cx.hints.acl((ino, kind), change) {
                return Next::Done(Ok(Reply::Data(acl)));
            }
        }
        let name = kind.xattr().into();
        let next = Single::query(MetaQuery::GetXattr { ino, name }).next(cx, event);
        // If the ACL is newer than the view, no later view has that change number.
        if let (Next::Done(Ok(Reply::Data(acl))), Some((_, change))) = (&next, view) {
            cx.hints.note_acl((ino, kind), change, acl);
        }
        next
    }
}

/// Lists extended attributes, without one that a buffered write is about to remove.
#[derive(Debug)]
pub(crate) struct ListXattrs {
    pub(crate) ino: Ino,
    pub(crate) removed: Option<&'static [u8]>,
}

impl Op for ListXattrs {
    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        let mut next = Single::query(MetaQuery::ListXattr { ino: self.ino }).next(cx, event);
        if let Next::Done(Ok(Reply::Names(names))) = &mut next {
            names.retain(|name| Some(&name[..]) != self.removed);
        }
        next
    }
}

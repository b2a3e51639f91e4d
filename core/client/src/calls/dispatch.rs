//! Validates each filesystem call and passes it to the part that handles it.

use alloc::vec::Vec;

use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::Name;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{NAME_BYTES_MAX, XATTR_NAME_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use polyfs_schema::request::{MetaOp, MetaQuery};
use polyfs_schema::vfs::{Call, Reply};

use super::{locking, runner};
use crate::content::calls::handles::{self, lease_for};
use crate::content::calls::{io, replies};
use crate::content::state::deferred_files;
use crate::deferred::{driver, gate};
use crate::ops::directory::{Make, ReadDir};
use crate::ops::rename::Rename;
use crate::ops::single::{Link, Lookup, Single, Stats};
use crate::ops::sync_mount::SyncMount;
use crate::ops::xattr::{GetAcl, ListXattrs};
use crate::parts::Parts;
use crate::port::{CallId, WRITE_BACK_RECEIVED, syncs_mount};
use crate::tasks::{Continuation, Opening};

/// The extended attribute that the kernel asks for at each write (P11).
const CAPABILITY: &[u8] = b"security.capability";

/// Whether a call changes something.
const fn changes(call: &Call) -> bool {
    match call {
        Call::SetAttr { .. }
        | Call::Make { .. }
        | Call::Unlink { .. }
        | Call::RemoveDir { .. }
        | Call::Rename { .. }
        | Call::Link { .. }
        | Call::Create { .. }
        | Call::Write { .. }
        | Call::SetXattr { .. }
        | Call::RemoveXattr { .. }
        | Call::Allocate { .. } => true,
        Call::Open { flags, .. } => flags.write || flags.truncate,
        Call::Lookup { .. }
        | Call::GetAttr { .. }
        | Call::Revalidate { .. }
        | Call::ReadLink { .. }
        | Call::Read { .. }
        | Call::Flush { .. }
        | Call::Release { .. }
        | Call::Sync { .. }
        | Call::OpenDir { .. }
        | Call::ReadDir { .. }
        | Call::ReleaseDir { .. }
        | Call::StatFs
        | Call::GetXattr { .. }
        | Call::ListXattr { .. }
        | Call::TestLock { .. }
        | Call::SetLock { .. }
        | Call::Unlock { .. }
        | Call::Seek { .. } => false,
    }
}

/// The entry names in a call.
fn names(call: &Call) -> Vec<&Name> {
    match call {
        Call::Lookup { name, .. }
        | Call::Make { name, .. }
        | Call::Unlink { name, .. }
        | Call::RemoveDir { name, .. }
        | Call::Create { name, .. } => alloc::vec![name],
        Call::Link { to_name, .. } => alloc::vec![to_name],
        Call::Rename { name, to_name, .. } => alloc::vec![name, to_name],
        Call::GetAttr { .. }
        | Call::Revalidate { .. }
        | Call::SetAttr { .. }
        | Call::ReadLink { .. }
        | Call::Open { .. }
        | Call::Read { .. }
        | Call::Write { .. }
        | Call::Flush { .. }
        | Call::Release { .. }
        | Call::Sync { .. }
        | Call::OpenDir { .. }
        | Call::ReadDir { .. }
        | Call::ReleaseDir { .. }
        | Call::StatFs
        | Call::GetXattr { .. }
        | Call::ListXattr { .. }
        | Call::SetXattr { .. }
        | Call::RemoveXattr { .. }
        | Call::TestLock { .. }
        | Call::SetLock { .. }
        | Call::Unlock { .. }
        | Call::Allocate { .. }
        | Call::Seek { .. } => Vec::new(),
    }
}

pub(crate) fn start(parts: &mut Parts, id: CallId, call: Call) {
    let Some(call) = parts.interrupts.admit(parts.env.now.mono, id, call) else {
        return;
    };
    if names(&call).iter().any(|name| name.len() > NAME_BYTES_MAX) {
        return replies::send(&mut parts.content_context(), id, Err(FsError::NameTooLong));
    }
    if parts.env.config.read_only && changes(&call) {
        return replies::send(&mut parts.content_context(), id, Err(FsError::ReadOnly));
    }
    let (layer, mut cx) = parts.deferred_context();
    if gate::is_sync(&cx, &call)
        || matches!(call, Call::Flush { ino, handle, .. } if deferred_files::syncs_on_close(&cx, ino, handle))
    {
        let shared = handles::shared_with_sync(&cx, &call);
        cx.requests.uncommitted.begin_sync(id, shared);
    }
    if let Some(call) = gate::admit(layer, &mut cx, id, call) {
        start_ordinary(parts, id, call);
    }
}

/// Drives the deferred layer, and starts the calls that no longer wait for it.
pub(crate) fn drive_deferral(parts: &mut Parts) {
    loop {
        let (layer, mut cx) = parts.deferred_context();
        driver::drive(layer, &mut cx);
        let Some((id, call)) = layer.next_ready() else {
            return;
        };
        start_ordinary(parts, id, call);
    }
}

fn start_ordinary(parts: &mut Parts, id: CallId, call: Call) {
    match call {
        Call::Open { .. }
        | Call::Create { .. }
        | Call::Read { .. }
        | Call::Write { .. }
        | Call::Flush { .. }
        | Call::Release { .. }
        | Call::Sync { .. }
        | Call::Allocate { .. }
        | Call::Seek { .. }
        | Call::Revalidate { .. }
        | Call::SetAttr { .. } => content_call(parts, id, call),
        Call::GetXattr { .. }
        | Call::ListXattr { .. }
        | Call::SetXattr { .. }
        | Call::RemoveXattr { .. } => xattr_call(parts, id, call),
        Call::TestLock { .. } | Call::SetLock { .. } | Call::Unlock { .. } => {
            locking::start(parts, id, call);
        }
        Call::Lookup { .. }
        | Call::GetAttr { .. }
        | Call::ReadLink { .. }
        | Call::Make { .. }
        | Call::Unlink { .. }
        | Call::RemoveDir { .. }
        | Call::Rename { .. }
        | Call::Link { .. }
        | Call::OpenDir { .. }
        | Call::ReadDir { .. }
        | Call::ReleaseDir { .. }
        | Call::StatFs => name_call(parts, id, call),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "`call` has sorted them")]
fn name_call(parts: &mut Parts, id: CallId, call: Call) {
    match call {
        Call::Lookup { dir, name } => runner::start_call(
            parts,
            id,
            Lookup {
                dir,
                name,
                found: false,
                looks: 8,
            },
        ),
        Call::GetAttr { ino } => {
            runner::start_call(parts, id, Single::query(MetaQuery::GetAttr { ino }));
        }
        Call::ReadLink { ino } => {
            runner::start_call(parts, id, Single::query(MetaQuery::ReadLink { ino }));
        }
        Call::Make { dir, name, new } => runner::start_call(
            parts,
            id,
            Make::new(dir, name, new, parts.env.context(id).umask),
        ),
        Call::Unlink { dir, name } => runner::start_call(
            parts,
            id,
            Single::named(dir, name, move |salt, name| MetaOp::Unlink {
                dir,
                salt,
                name,
            }),
        ),
        Call::RemoveDir { dir, name, victim } => runner::start_call(
            parts,
            id,
            Single::named(dir, name, move |salt, name| MetaOp::RemoveDir {
                dir,
                salt,
                name,
                victim,
            }),
        ),
        Call::Rename {
            dir,
            name,
            to_dir,
            to_name,
            mode,
            victim,
        } => runner::start_call(
            parts,
            id,
            Rename::new((dir, name), (to_dir, to_name), mode, victim),
        ),
        Call::Link {
            ino,
            to_dir,
            to_name,
        } => runner::start_call(parts, id, Link::new(ino, to_dir, to_name)),
        Call::OpenDir { ino } => handles::open_dir(&mut parts.content_context(), id, ino),
        Call::ReadDir {
            ino,
            cookie,
            limit,
            plus,
            ..
        } => runner::start_call(
            parts,
            id,
            ReadDir {
                dir: ino,
                cookie,
                limit: limit.max(1),
                plus,
                entries: Vec::new(),
                at: None,
            },
        ),
        Call::ReleaseDir { handle } => {
            handles::release(&mut parts.content_context(), handle);
            replies::send(&mut parts.content_context(), id, Ok(Reply::Done));
        }
        Call::StatFs if parts.session.is_denied() => {
            replies::send(&mut parts.content_context(), id, Err(FsError::Access));
        }
        Call::StatFs => {
            let since = parts.env.now.mono;
            runner::start_call(parts, id, Stats { since });
        }
        _ => unreachable!("the caller tells these apart"),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "`call` has sorted them")]
fn content_call(parts: &mut Parts, id: CallId, call: Call) {
    match call {
        Call::Open { ino, flags } => {
            handles::open_file(&mut parts.content_context(), id, ino, flags)
        }
        Call::Create {
            dir,
            name,
            new,
            flags,
        } => runner::start(
            parts,
            Continuation::Open(id, Opening::of(None, flags)),
            Make {
                temporary: parts.env.context(id).temporary,
                exclusive: flags.exclusive,
                lease: Some(lease_for(flags)),
                ..Make::new(dir, name, new, parts.env.context(id).umask)
            },
        ),
        Call::Read {
            ino,
            handle,
            offset,
            size,
        } => io::read(
            &mut parts.content_context(),
            id,
            ino,
            handle,
            (offset, size),
        ),
        Call::Write {
            ino,
            handle,
            offset,
            data,
            mapped,
        } => io::write(
            &mut parts.content_context(),
            id,
            ino,
            handle,
            (offset, data),
            mapped,
        ),
        Call::Flush { ino, handle, owner } => {
            if let Some(outcome) =
                handles::flush(&mut parts.content_context(), id, (ino, handle), owner)
            {
                locking::release_on_close(parts, id, ino, Some(owner), outcome);
            }
        }
        Call::Release { ino, handle, owner } => {
            handles::release(&mut parts.content_context(), handle);
            locking::release_on_close(parts, id, ino, owner, Ok(Reply::Done));
            if !parts.files.has_open(ino) {
                locking::on_last_close(parts, ino);
            }
        }
        Call::Sync { .. } if syncs_mount(&call) => {
            let sync = SyncMount {
                files: parts.files.used_files(),
                with_pages: call != WRITE_BACK_RECEIVED,
            };
            runner::start_call(parts, id, sync)
        }
        Call::Sync {
            ino,
            handle,
            data_only,
        } => handles::sync_call(&mut parts.content_context(), id, ino, handle, data_only),
        Call::Revalidate { ino, handle } => {
            io::revalidate(&mut parts.content_context(), id, ino, handle)
        }
        Call::SetAttr {
            ino,
            set,
            size,
            handle,
        } => io::set_attr(&mut parts.content_context(), id, (ino, handle), set, size),
        Call::Allocate {
            ino,
            handle,
            offset,
            len,
            mode,
        } => io::allocate(
            &mut parts.content_context(),
            id,
            (ino, handle),
            (offset, len),
            mode,
        ),
        Call::Seek {
            ino, offset, what, ..
        } => io::seek(&mut parts.content_context(), id, ino, offset, what),
        _ => unreachable!("the caller tells these apart"),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "`call` has sorted them")]
fn xattr_call(parts: &mut Parts, id: CallId, call: Call) {
    match call {
        Call::GetXattr { ino, name } => {
            if let Some(kind) = AclKind::of_xattr(&name) {
                let now = parts.env.now.mono;
                let view = parts
                    .metadata
                    .views
                    .attr(ino, now)
                    .filter(|_| parts.session.is_valid(now));
                let view = view.map(|attr| (attr.mode, attr.change));
                return runner::start_call(parts, id, GetAcl { ino, kind, view });
            }
            // An answer from the view must not be cached under the content lease, which outlives it.
            if name == CAPABILITY && !parts.metadata.views.has_no_xattrs(ino, parts.env.now.mono) {
                if parts.files.has_no_capability(&parts.env, ino) {
                    return replies::send(&mut parts.content_context(), id, Err(FsError::NoData));
                }
                parts.files.watch_capability(id, ino);
            }
            runner::start_call(parts, id, Single::query(MetaQuery::GetXattr { ino, name }));
        }
        Call::ListXattr { ino } => {
            let removed = parts
                .files
                .has_no_capability(&parts.env, ino)
                .then_some(CAPABILITY);
            runner::start_call(parts, id, ListXattrs { ino, removed });
        }
        Call::SetXattr {
            ino,
            name,
            value,
            mode,
        } => {
            if name.len() > XATTR_NAME_BYTES_MAX {
                return replies::send(&mut parts.content_context(), id, Err(FsError::Range));
            }
            if value.len() > XATTR_VALUE_BYTES_MAX {
                return replies::send(&mut parts.content_context(), id, Err(FsError::TooBig));
            }
            parts.files.note_capability(ino, false);
            let outlives_writes = name != CAPABILITY;
            let op = MetaOp::SetXattr {
                ino,
                name,
                value,
                mode,
            };
            if outlives_writes {
                runner::start_call(parts, id, Single::op(op));
            } else {
                io::set_after_writes(&mut parts.content_context(), id, ino, op);
            }
        }
        Call::RemoveXattr { ino, name } => {
            runner::start_call(parts, id, Single::op(MetaOp::RemoveXattr { ino, name }));
        }
        _ => unreachable!("the caller tells these apart"),
    }
}

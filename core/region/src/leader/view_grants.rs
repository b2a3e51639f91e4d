//! Decides which parts of a response the client may cache as views, and grants them (P8).
//!
//! A view must be current, free of intents, and not about to be changed by another client. A regular file's attributes also
//! require that no other client can be writing to it.

use alloc::vec::Vec;

use polyfs_schema::attr::{Attr, DirPart, FileKind, Name};
use polyfs_schema::deferred::AcquiredDir;
use polyfs_schema::error::FsError;
use polyfs_schema::footprint::EntryKey;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::KvError;
use polyfs_schema::limits::{LEASE_TERM, PREFETCH_ENTRIES_MAX};
use polyfs_schema::place::{Cookie, Ino, NameHash, Salt};
use polyfs_schema::planted;
use polyfs_schema::request::{Header, MetaOp, MetaQuery, MetaReply, NameView, Seen, Views};
use polyfs_schema::vfs::DirEntry;

use super::leases::context::LeaseContext;
use super::leases::tails;
use super::views::Requester;
use crate::dir_lease;
use crate::query::{self, Miss};
use crate::xattr;

/// The candidates for views.
#[derive(Default)]
pub(super) struct Found {
    pub(super) names: Vec<NameView>,
    pub(super) attrs: Vec<Attr>,
    pub(super) parts: Vec<DirPart>,
}

/// The views for a query's reply.
pub(super) fn of_reply(
    cx: &mut LeaseContext<'_>,
    header: &Header,
    asked: &MetaQuery,
    reply: &MetaReply,
) -> Option<Views> {
    grant(cx, header, found_in(asked, reply))
}

/// The view that a name does not exist.
pub(super) fn of_missing_name(
    cx: &mut LeaseContext<'_>,
    header: &Header,
    asked: &MetaQuery,
) -> Result<Option<Views>, KvError> {
    let MetaQuery::Lookup {
        dir, salt, name, ..
    } = asked
    else {
        return Ok(None);
    };
    let mut found = Found::default();
    look_up(cx, header.session, (*dir, *salt, name), &mut found)?;
    Ok(grant(cx, header, found))
}

/// Views of the current state of what an operation changed. Its client did not use its old views of that meanwhile.
pub(super) fn after_change(
    cx: &mut LeaseContext<'_>,
    header: &Header,
    op: &MetaOp,
) -> Result<Option<Views>, KvError> {
    // The sender of a delayed change may have crashed. A grant would make others wait for a whole new term.
    if header.aside.generation == 0 || cx.views.is_unresponsive(header.session, cx.env.now.mono) {
        return Ok(None);
    }
    let mut found = Found::default();
    let footprint = op.footprint();
    for &EntryKey { dir, salt, name } in &footprint.entries {
        look_up(cx, header.session, (dir, salt, name), &mut found)?;
        if !cx.env.descriptor.places.covers(dir.bucket().places())
            && let Ok(MetaReply::Part(part)) =
                query::meta(cx.state, &MetaQuery::Part { dir }, &[], header.session)?
        {
            found.parts.push(part);
        }
    }
    for ino in footprint.dirs().chain(footprint.changes.iter().copied()) {
        let known = found.attrs.iter().any(|attr: &Attr| attr.ino == ino);
        let query = MetaQuery::GetAttr { ino };
        if !known
            && let Ok(MetaReply::Inode { attr, .. }) =
                query::meta(cx.state, &query, &[], header.session)?
        {
            found.attrs.push(attr);
        }
    }
    // Another client may have acquired a lease since the operation was applied.
    let inos = footprint
        .dirs()
        .chain(found.attrs.iter().map(|attr| attr.ino));
    if dir_lease::foreign(cx.state, header.session, inos)?.is_some() {
        return Ok(None);
    }
    Ok(grant(cx, header, found))
}

/// Views of the directories that were leased ahead of a walk, and of their entries.
pub(super) fn of_acquired(
    cx: &mut LeaseContext<'_>,
    header: &Header,
    dirs: &[AcquiredDir],
) -> Result<Option<Views>, KvError> {
    let session = header.session;
    if cx.views.is_unresponsive(session, cx.env.now.mono) {
        return Ok(None);
    }
    let mut found = Found::default();
    for dir in dirs.iter().map(|it| it.lease.dir) {
        // The response to a retry may name a lease that has ended.
        if dir_lease::covering(cx.state, dir)?.is_none_or(|it| it.holder.session != session) {
            continue;
        }
        let list = MetaQuery::ReadDir {
            dir,
            cookie: Cookie::DOT_DOT,
            limit: PREFETCH_ENTRIES_MAX,
            plus: true,
        };
        for query in [MetaQuery::GetAttr { ino: dir }, list] {
            let Ok(reply) = query::meta(cx.state, &query, &[], session)? else {
                break;
            };
            let Found { names, attrs, .. } = found_in(&query, &reply);
            found.names.extend(names);
            for attr in attrs {
                if dir_lease::foreign(cx.state, session, [attr.ino])?.is_none() {
                    found.attrs.push(attr);
                }
            }
        }
    }
    Ok(grant(cx, header, found))
}

/// If the name is in this region and has no intent, adds its entry and attributes to `found`.
fn look_up(
    cx: &LeaseContext<'_>,
    session: SessionId,
    (dir, salt, name): (Ino, Salt, &Name),
    found: &mut Found,
) -> Result<(), KvError> {
    let place = NameHash::of(salt, name).place(dir);
    if !cx.env.descriptor.places.contains(place) || !query::is_directory_here(cx.state, dir)? {
        return Ok(());
    }
    let query = MetaQuery::Lookup {
        dir,
        salt,
        name: name.clone(),
        lease: None,
    };
    let seen = match query::meta(cx.state, &query, &[], session)? {
        Ok(reply) => {
            if let MetaReply::Inode { attr, .. } = &reply {
                found.attrs.push(attr.clone());
            }
            seen_in(&reply)
        }
        Err(Miss::Error(FsError::NotFound)) => None,
        Err(_) => return Ok(()),
    };
    let name = name.clone();
    found.names.push(NameView { dir, name, seen });
    Ok(())
}

/// Grants the permitted views. Only an admitted session gets any, because the next leader waits only for those.
fn grant(cx: &mut LeaseContext<'_>, header: &Header, found: Found) -> Option<Views> {
    let Found {
        mut names,
        mut attrs,
        mut parts,
    } = found;
    let (session, aside) = (header.session, &header.aside);
    // A client without views sends no renewals to this region. If it were admitted, the next leader would wait for it in
    // vain.
    let is_empty = names.is_empty() && attrs.is_empty() && parts.is_empty();
    if session == SessionId::CLUSTER || aside.generation == 0 || is_empty {
        return None;
    }
    if !cx.holders.is_admitted(session) {
        cx.holders.admit(cx.env, session);
        return None;
    }
    let to = Requester { session, aside };
    names.retain(|name| cx.views.may_grant(name.dir, to));
    attrs.retain(|attr| {
        attr.nlink > 0 && cx.views.may_grant(attr.ino, to) && is_stable(cx, attr, session)
    });
    parts.retain(|part| cx.views.may_grant(part.dir, to));
    if names.is_empty() && attrs.is_empty() && parts.is_empty() {
        return None;
    }
    for attr in &mut attrs {
        attr.mode &= !Views::NO_XATTRS;
        // After a read error the client's own query reports it.
        if xattr::has_none(cx.state, attr.ino).unwrap_or(false) {
            attr.mode |= Views::NO_XATTRS;
        }
    }
    let dirs = names.iter().map(|name| name.dir);
    let dirs = dirs.chain(parts.iter().map(|part| part.dir));
    for ino in dirs.chain(attrs.iter().map(|attr| attr.ino)) {
        cx.views.grant(ino, to);
    }
    // The client counts its term from when it sent the request, which was earlier.
    cx.views.extend_term(session, cx.env.now.mono + LEASE_TERM);
    let serial = cx.views.next_serial();
    Some(Views {
        serial,
        names,
        attrs,
        parts,
    })
}

/// Whether no other client can be writing to the file, so that its attributes change only through log entries.
fn is_stable(cx: &LeaseContext<'_>, attr: &Attr, session: SessionId) -> bool {
    let ino = attr.ino;
    attr.kind != FileKind::Regular
        || planted!("view_beside_exclusive")
        || !(cx.inheritance.awaits_others(session)
            || cx.inheritance.is_unsettled(ino, session)
            || cx.leases.written_elsewhere(ino, session)
            || tails::abandoned(cx, ino, session) != Ok(None))
}

/// The names and attributes in a query's reply.
pub(super) fn found_in(asked: &MetaQuery, reply: &MetaReply) -> Found {
    let mut found = Found::default();
    let Found {
        names,
        attrs,
        parts,
    } = &mut found;
    if let MetaQuery::Lookup { dir, name, .. } = asked {
        let (dir, name, seen) = (*dir, name.clone(), seen_in(reply));
        names.push(NameView { dir, name, seen });
    }
    match (asked, reply) {
        (_, MetaReply::Inode { attr, .. }) => attrs.push(attr.clone()),
        (MetaQuery::ReadDir { dir, .. }, MetaReply::Entries { entries, .. }) => {
            names.extend(entries.iter().map(|entry| listed(*dir, entry)));
            attrs.extend(entries.iter().filter_map(|entry| entry.attr.clone()));
        }
        (_, MetaReply::Grants(grants)) => attrs.extend(grants.iter().map(|it| it.attr.clone())),
        (_, MetaReply::Part(part)) => parts.push(*part),
        (_, _) => {}
    }
    found
}

fn seen_in(reply: &MetaReply) -> Option<Seen> {
    match reply {
        MetaReply::Inode { attr, .. } => Some(Seen {
            ino: attr.ino,
            kind: attr.kind,
        }),
        MetaReply::Elsewhere { seen } => Some(*seen),
        MetaReply::Done
        | MetaReply::Made { .. }
        | MetaReply::Reserved(_)
        | MetaReply::Granted(_)
        | MetaReply::Batch(_)
        | MetaReply::Map { .. }
        | MetaReply::Grants(_)
        | MetaReply::Clone(_)
        | MetaReply::Feed(_)
        | MetaReply::Content { .. }
        | MetaReply::Bytes(_)
        | MetaReply::Names(_)
        | MetaReply::Entries { .. }
        | MetaReply::Lock(_)
        | MetaReply::LocksGiven { .. }
        | MetaReply::Deferred(_)
        | MetaReply::LocksAreYours { .. }
        | MetaReply::Named(_)
        | MetaReply::Part(_)
        | MetaReply::Records(_) => None,
    }
}

fn listed(dir: Ino, entry: &DirEntry) -> NameView {
    let seen = Seen {
        ino: entry.ino,
        kind: entry.kind,
    };
    NameView {
        dir,
        name: entry.name.clone(),
        seen: Some(seen),
    }
}

//! Checks an arriving request, and routes it by its kind. Apply repeats the checks on which safety depends (P5).

use polyfs_schema::command::Descriptor;
use polyfs_schema::early::Sequencing;
use polyfs_schema::feed::Writer;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::KvError;
use polyfs_schema::planted;
use polyfs_schema::request::{
    Answer, DataOp, DataQuery, Header, MetaReply, Refusal, Request, RequestBody,
};
use polyfs_schema::request::{LeaseDone, MetaQuery};
use polyfs_schema::split::Split;

use super::env::NOT_LEADER;
use super::eras::EraCheck;
use super::leases::context::LeaseContext;
use super::leases::returns;
use super::parts::Parts;
use super::pending::{Incoming, Query};
use super::{copy, intents, operations, participant, queries, snapshot_reads};
use crate::split;

/// Starts a request, makes it wait, or refuses it.
pub(super) fn admit(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    mut incoming: Incoming,
) -> Result<(), KvError> {
    // A mount names its session there only to prove a token's rights and to get news. The query renews nothing.
    if let RequestBody::MetaQuery(MetaQuery::Feed(query)) = &incoming.request.body {
        let session = core::mem::replace(&mut incoming.request.header.session, SessionId::CLUSTER);
        let followers = &mut parts.followers;
        followers.subscribe(cx.env, cx.state, &parts.closes, session, query)?;
    }
    if let Some(refusal) = check(cx, &incoming.request)? {
        cx.env.refuse(incoming.asker, refusal);
        return Ok(());
    }
    match parts.eras.check(cx.env, cx.state, incoming)? {
        EraCheck::Passed(incoming) => route(parts, cx, incoming),
        EraCheck::Queued => drive_eras(parts, cx),
        EraCheck::Refused => Ok(()),
    }
}

/// Proposes the era raises that are due, and resolves the transactions that block the others.
pub(super) fn drive_eras(parts: &mut Parts, cx: &mut LeaseContext<'_>) -> Result<(), KvError> {
    while let Some(txn) = parts.eras.drive(cx.env, cx.state)? {
        intents::ensure_resolving(parts, cx, txn)?;
    }
    Ok(())
}

/// Records the request's arrival, and returns the reason to refuse it, if any.
fn check(cx: &mut LeaseContext<'_>, request: &Request) -> Result<Option<Refusal>, KvError> {
    let header = &request.header;
    cx.views.note_request(header.session, cx.env.now.mono);
    if header.group != cx.env.config.group {
        return Ok(Some(Refusal::NoRegion));
    }
    if header.epoch != cx.env.descriptor.epoch && !planted!("epoch_unchecked") {
        return epoch_refusal(cx, header).map(Some);
    }
    if cx.sessions.is_ending(header.session) {
        return Ok(Some(Refusal::SessionEnded));
    }
    cx.note_message(header.session, header.renewal);
    if cx.sessions.is_outdated(header.session, header.renewal) {
        return Ok(Some(Refusal::Renewal));
    }
    let is_excess = cx.env.is_overloaded() && !request.body.gives_back();
    Ok(is_excess.then(|| Refusal::Unavailable("too many requests at once".into())))
}

/// The refusal of a request from another epoch. A client that is one split behind can repair its map without the master.
pub(super) fn epoch_refusal(cx: &LeaseContext<'_>, header: &Header) -> Result<Refusal, KvError> {
    let Descriptor { epoch, places, .. } = cx.env.descriptor;
    let repairs_map =
        |split: &Split| split.epoch == header.epoch && header.session != SessionId::CLUSTER;
    Ok(match split::last(cx.state)?.filter(repairs_map) {
        Some(split) => Refusal::Split(split.into()),
        None => Refusal::Epoch { epoch, places },
    })
}

fn route(parts: &mut Parts, cx: &mut LeaseContext<'_>, incoming: Incoming) -> Result<(), KvError> {
    let asker = incoming.asker;
    match incoming.request.body {
        RequestBody::InEra(..) => unreachable!("the era gate removes the stamp"),
        // It needs a read index: a client ignores a deposed leader's leases, and would ask that leader again forever.
        RequestBody::AtSnapshot(_, ref body) if matches!(**body, RequestBody::MetaQuery(_)) => {
            cx.env.schedule_query(Query::new(asker, incoming.request));
        }
        RequestBody::AtSnapshot(id, ref body) => {
            snapshot_reads::respond(cx, asker, &incoming.request.header, id, body)?;
        }
        // A local read. Even if this leader was deposed unawares, its state has everything that was committed at its last
        // read index, and the reader's lease has kept others from changing the file since.
        RequestBody::DataQuery(DataQuery::Read { led: Some(led), .. })
            if led == cx.env.leadership() =>
        {
            queries::run(parts, cx, Query::new(asker, incoming.request))?;
        }
        RequestBody::MetaQuery(MetaQuery::Committed { entry, .. }) => {
            let query = Query::new(asker, incoming.request);
            parts.uncommitted.confirm(cx.env, query, entry);
        }
        RequestBody::MetaQuery(_) => {
            if let Some(ready) = parts.uncommitted.check(cx, incoming) {
                let after = Sequencing::of(&ready.payload).after;
                cx.env.schedule_query(Query {
                    after: after.map_or(0, |entry| entry.index),
                    ..Query::new(asker, ready.request)
                });
            }
        }
        RequestBody::DataQuery(_) => cx.env.schedule_query(Query::new(asker, incoming.request)),
        RequestBody::DataOp(DataOp::Copy { source, .. }) => {
            copy::start(cx.env, cx.state, incoming, copy::read_of(source))?;
        }
        RequestBody::DataOp(DataOp::Unshare { .. }) => {
            if let Some(ready) = copy::unshare(cx.env, cx.state, incoming)? {
                operations::start(parts, cx, ready)?;
            }
        }
        RequestBody::DataOp(_) => {
            if let Some(ready) = parts.unseals.check(cx.env, cx.state, incoming)? {
                operations::start(parts, cx, ready)?;
            }
        }
        RequestBody::MetaOp(_) => {
            if let Some(ready) = parts.uncommitted.check(cx, incoming) {
                operations::start(parts, cx, ready)?;
            }
        }
        // It concerns a later leader's grant, and must reach that leader.
        RequestBody::LeaseDone(done) if done.serial().term > cx.env.config.term => {
            cx.env.refuse(asker, NOT_LEADER);
        }
        RequestBody::LeaseDone(done) => {
            let session = incoming.request.header.session;
            if let LeaseDone::Closed(ino, _, question) = done {
                parts.closes.on_closed(Writer { ino, session }, question);
            }
            if let LeaseDone::Closed(ino, ..)
            | LeaseDone::Released(ino, _)
            | LeaseDone::Abandoned(ino, _) = done
            {
                parts.followers.on_closed(cx.env, Writer { ino, session });
            }
            returns::on_lease_done(cx, session, done);
            cx.env.respond(asker, Answer::Meta(Ok(MetaReply::Done)));
        }
        RequestBody::Txn(request) => {
            participant::start(parts, cx, asker, incoming.request.header, request)?;
        }
    }
    Ok(())
}

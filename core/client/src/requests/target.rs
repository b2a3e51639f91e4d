//! The key space and place that a request is routed by.

use polyfs_schema::place::Place;
use polyfs_schema::request::{DataOp, DataQuery, MetaQuery, RequestBody, Space};

pub(super) fn target(body: &RequestBody) -> (Space, Place) {
    match body {
        RequestBody::MetaQuery(query) => (Space::Meta, meta_query_place(query)),
        RequestBody::MetaOp(op) => (Space::Meta, op.first_place()),
        RequestBody::DataQuery(query) => (Space::Data, data_query_place(query)),
        RequestBody::DataOp(op) => (Space::Data, data_op_place(op)),
        RequestBody::LeaseDone(done) => (Space::Meta, done.ino().place()),
        RequestBody::InEra(_, body) | RequestBody::AtSnapshot(_, body) => target(body),
        RequestBody::Txn(_) => unreachable!("a mount takes no part in transactions"),
    }
}

fn meta_query_place(query: &MetaQuery) -> Place {
    match query {
        MetaQuery::Lookup {
            dir, salt, name, ..
        } => polyfs_schema::place::NameHash::of(*salt, name).place(*dir),
        MetaQuery::GetAttr { ino }
        | MetaQuery::Open { ino, .. }
        | MetaQuery::Map { ino, .. }
        | MetaQuery::PrefetchFiles { first: ino, .. }
        | MetaQuery::PrefetchDir { dir: ino }
        | MetaQuery::PrefetchEntries { dir: ino, .. }
        | MetaQuery::ReadLink { ino }
        | MetaQuery::GetXattr { ino, .. }
        | MetaQuery::ListXattr { ino }
        | MetaQuery::TestLock { ino, .. } => ino.place(),
        MetaQuery::Clone(query) => query.place(),
        MetaQuery::Part { dir } => dir.place(),
        MetaQuery::ReadDir { dir, cookie, .. } => cookie.place(*dir),
        MetaQuery::Named { chunks } => chunks.first().map_or(Place(0), |name| name.ino.place()),
        MetaQuery::Feed(query) => query.place,
        MetaQuery::Committed { place, .. } => *place,
        MetaQuery::Audit { .. } => Place(0),
    }
}

fn data_query_place(query: &DataQuery) -> Place {
    match query {
        DataQuery::Read { chunk, .. }
        | DataQuery::TailEnd { chunk, .. }
        | DataQuery::StoredPages { chunk } => chunk.place(),
        DataQuery::ReadAt { read, .. } | DataQuery::ReadBorrowed { read, .. } => read.chunk.place(),
        DataQuery::List { after, .. } => after.as_ref().map_or(Place(0), |(place, _)| *place),
        DataQuery::Erasure(query) => query.place(),
        DataQuery::VerifyOld { after } => after.map_or(Place(0), |old| old.chunk.place()),
        DataQuery::Changed { chunks } => chunks.first().map_or(Place(0), |it| it.0.place()),
        DataQuery::Verify { chunks } => chunks.first().map_or(Place(0), |name| name.place()),
    }
}

fn data_op_place(op: &DataOp) -> Place {
    match op {
        DataOp::Write { chunk, .. }
        | DataOp::Append { chunk, .. }
        | DataOp::Scatter { chunk, .. }
        | DataOp::ScatterChunks { chunk, .. }
        | DataOp::Copy { chunk, .. }
        | DataOp::Unshare { chunk, .. }
        | DataOp::Zero { chunk, .. }
        | DataOp::ClearTail { chunk, .. }
        | DataOp::RaiseFence { chunk, .. } => chunk.place(),
        DataOp::Erasure(op) => op.chunks().first().map_or(Place(0), |it| it.place()),
        DataOp::Delete { chunks } | DataOp::DeleteInEras { chunks, .. } => {
            chunks.first().map_or(Place(0), |name| name.place())
        }
    }
}

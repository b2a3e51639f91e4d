//! The chunks that a cloned file borrows: fetching their origins, reading them, and copying them before a change.
//!
//! The copy is committed before the change is sent. Readers use the origin until then, so a writer that fails in between
//! leaves no bytes that could appear later.

use alloc::collections::VecDeque;

use bytes::Bytes;
use polyfs_collections::SortedSet;
use polyfs_schema::clone::{Borrower, CloneQuery};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{ChunkRead, ContentOp, DataQuery, MetaQuery, RequestBody};

use crate::content::state::context::ContentContext;
use crate::content::state::file::FileState;
use crate::content::write_back::plan::{self, Piece, PieceWhat, Plan, Step};
use crate::requests::pending::Owner;
use crate::requests::send;

/// Requests the next page of a leased file's bases, if it lacks any.
pub(in crate::content) fn request_bases(cx: &mut ContentContext<'_>, ino: Ino) {
    let file = cx.files.file(ino);
    if file.lacks_bases() && !file.bases.is_requested && file.lease.held.is_some() {
        file.bases.is_requested = true;
        let query = MetaQuery::Clone(CloneQuery::Bases {
            ino,
            from: file.bases.end(),
        });
        send::submit(
            &mut cx.request_context(),
            Owner::Bases(ino),
            RequestBody::MetaQuery(query),
            Bytes::new(),
        );
    }
}

/// The request for a read of the file's own chunk. If that is borrowed, it goes to the origin.
pub(super) fn redirect(
    file: &FileState,
    at: Option<polyfs_schema::snapshot::Era>,
    query: DataQuery,
) -> RequestBody {
    let Some(own) = query
        .chunk_read()
        .filter(|read| file.content.map.is_borrowed(read.chunk.number))
    else {
        return RequestBody::DataQuery(query);
    };
    let Some(origin) = file.bases.origin(own.chunk.number) else {
        // The base is lost, which must not read as zeros.
        let read = ChunkRead {
            absent_is_hole: false,
            ..own
        };
        return RequestBody::DataQuery(DataQuery::ReadAt {
            read,
            position: None,
        });
    };
    origin
        .read(
            Borrower {
                ino: own.chunk.ino,
                at,
            },
            own.chunk.number,
            own.offset,
            own.len,
        )
        .into()
}

/// Prepends the copying of every borrowed chunk that the plan changes.
pub(in crate::content) fn unshare_first(file: &FileState, steps: &mut Plan) {
    let map = &file.content.map;
    if !map.may_borrow() || planted!("borrowed_chunk_not_copied") {
        return;
    }
    let mut chunks = SortedSet::new();
    for step in &*steps {
        if let Step::Data(pieces) | Step::Overwrite(pieces, _) = step {
            chunks.extend(
                pieces
                    .iter()
                    .map(|piece| piece.chunk)
                    .filter(|chunk| map.is_borrowed(*chunk)),
            );
        }
    }
    let size = file.content.attr.as_ref().map_or(0, |attr| attr.size);
    let copy = |chunk: u64| {
        let len = size
            .saturating_sub(chunk * CHUNK_BYTES)
            .clamp(1, CHUNK_BYTES);
        let what = PieceWhat::Unshare(
            file.bases.origin(chunk),
            u32::try_from(len).expect("within a chunk"),
        );
        Piece { chunk, what }
    };
    let copies: VecDeque<Piece> = chunks.into_iter().map(copy).collect();
    if !copies.is_empty() {
        steps.push_front(Step::Content(ContentOp::Unshare {
            chunks: plan::chunks_touched(&copies),
        }));
        steps.push_front(Step::Data(copies));
    }
}

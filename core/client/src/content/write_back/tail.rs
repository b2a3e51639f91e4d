//! A file's open tail, which lets a synced append commit its bytes and its size in one data entry (P17).
//!
//! An open tail keeps its file dirty, so everything that waits for a clean file also closes it. The mount forgets it only
//! when it is closed or recovered, or when the file or the session is gone: the leader relies on the mount to know the size.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::attr::Attr;
use polyfs_schema::ids::Fence;
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::open_tail::TailId;
use polyfs_schema::request::ContentOp;
use polyfs_schema::time::{Instant, Timestamp};

use super::dirty::Dirty;
use super::plan::{PRIVILEGES, Piece, PieceWhat, Plan, Step, in_chunk};
use crate::content::state::inode::Content;

/// A tail is opened by an append that follows another this closely. Slower ones would not repay the two extra entries.
const APPEND_GAP_MAX: Duration = Duration::from_millis(500);
/// After a quota has declined an opening, the next waits this long.
const DECLINED_PAUSE: Duration = Duration::from_secs(10);

/// A file's durable size, and the time of the write that produced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::content) struct End {
    pub(in crate::content) size: u64,
    pub(in crate::content) mtime: Timestamp,
}

#[derive(Clone, Copy, Debug)]
struct Open {
    id: TailId,
    end: End,
    since: Instant,
}

/// What a write-back may do with the tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::content) enum TailUse {
    /// Open it, if the file is being appended to.
    Open,
    /// Append if it is open, and leave it so.
    Keep,
    /// Append if it is open, and then close it.
    Close,
    /// Close it before anything else.
    Avoid,
}

/// One file's state.
#[derive(Debug, Default)]
pub(in crate::content) struct Tail {
    open: Option<Open>,
    /// When the last write-back of data began, if it made the file longer.
    last_append: Option<Instant>,
    declined_until: Instant,
}

impl Tail {
    pub(in crate::content) const fn is_open(&self) -> bool {
        self.open.is_some()
    }

    pub(in crate::content) fn id(&self) -> Option<TailId> {
        self.open.map(|it| it.id)
    }

    /// Where the acknowledged appends end, while it is open.
    pub(in crate::content) fn end(&self) -> Option<End> {
        self.open.map(|it| it.end)
    }

    pub(super) fn opened_at(&self) -> Option<Instant> {
        self.open.map(|it| it.since)
    }

    /// The step that must precede any other change of the file.
    pub(super) fn closing_step(&self) -> Option<Step> {
        self.end().map(close)
    }

    /// Plans a write-back that uses or only closes the tail. `None` if it needs the ordinary steps.
    pub(in crate::content) fn plan(
        &mut self,
        content: &Content,
        data: &Dirty,
        allowed: TailUse,
        now: Instant,
    ) -> Option<Plan> {
        let attr = content.latest()?;
        let (durable, mtime) = (self.end().map_or(attr.size, |it| it.size), content.mtime);
        if data.len() == 0 {
            let size = self.end()?.size;
            return Some(Plan::from([close(End { size, mtime })]));
        }
        let grows = content.size > durable;
        let previous = core::mem::replace(&mut self.last_append, grows.then_some(now));
        let opens = !self.is_open();
        let is_worth_opening = allowed == TailUse::Open
            && grows
            && previous.is_some_and(|it| now.since(it) <= APPEND_GAP_MAX)
            && now >= self.declined_until;
        if allowed == TailUse::Avoid || opens && !is_worth_opening {
            return None;
        }
        let piece = append_piece(content, attr, durable, data)?;
        let mut plan = Plan::new();
        plan.extend(opens.then_some(Step::Content(ContentOp::OpenTail)));
        plan.push_back(Step::Data(VecDeque::from([piece])));
        let size = content.size;
        plan.extend((allowed == TailUse::Close).then(|| close(End { size, mtime })));
        Some(plan)
    }

    /// A content operation has succeeded, and left the file with these attributes.
    pub(super) fn on_applied(&mut self, op: &ContentOp, attr: &Attr, now: Instant) {
        if *op == ContentOp::OpenTail {
            let (fence, change) = (attr.fence, attr.change);
            // An mtime that was set to the future ends with the first append.
            let (size, mtime) = (attr.size, attr.mtime.min(attr.ctime));
            self.open = Some(Open {
                id: TailId { fence, change },
                end: End { size, mtime },
                since: now,
            });
        } else if matches!(op, ContentOp::CloseTail { .. }) {
            self.open = None;
        }
    }

    /// An append has been acknowledged.
    pub(super) const fn on_appended(&mut self, end: End) {
        if let Some(open) = &mut self.open {
            open.end = end;
        }
    }

    /// The quota has too little space left for an open tail.
    pub(super) fn on_declined(&mut self, now: Instant) {
        self.declined_until = now + DECLINED_PAUSE;
    }

    /// Another mount wants the file. If it keeps doing so, each append would have to open and close the tail.
    pub(in crate::content) const fn on_recall(&mut self) {
        self.last_append = None;
    }

    /// A grant with a higher fence includes the recovered appends. Returns their end in that case.
    pub(in crate::content) fn on_grant(&mut self, fence: Fence) -> Option<End> {
        let recovered = self.open.take_if(|it| it.id.fence < fence);
        recovered.map(|it| it.end)
    }

    /// The file or the session that opened the tail is gone.
    pub(in crate::content) const fn forget(&mut self) {
        self.open = None;
    }
}

/// The end that a plan's append makes durable, if it has one.
pub(super) fn appended_by(plan: &Plan) -> Option<End> {
    plan.iter().find_map(|step| {
        if let Step::Data(pieces) = step
            && let PieceWhat::Append(_, _, size, mtime) = pieces.front()?.what
        {
            return Some(End { size, mtime });
        }
        None
    })
}

const fn close(End { size, mtime }: End) -> Step {
    Step::Content(ContentOp::CloseTail { size, mtime })
}

/// The data as one append, if it is a single range in the file's last chunk, and changes no metadata but size and times.
/// `attr` is committed, and `durable` includes earlier appends.
fn append_piece(content: &Content, attr: &Attr, durable: u64, data: &Dirty) -> Option<Piece> {
    let chunk = attr.size / CHUNK_BYTES;
    let (start, _) = data.pieces().next()?;
    let end = data.pieces().try_fold(start, |end, (offset, bytes)| {
        (offset == end).then_some(end + bytes.len() as u64)
    })?;
    let fits = !attr.size.is_multiple_of(CHUNK_BYTES)
        && (chunk * CHUNK_BYTES..=durable).contains(&start)
        && end <= (chunk + 1) * CHUNK_BYTES
        && content.size == end.max(durable);
    let may_fill_hole = start < attr.size && attr.allocated < attr.size;
    let is_plain = content.map.find(chunk).is_some_and(|run| run.written)
        && content.cut.is_none()
        && content.inline_bytes().is_empty()
        && attr.mode & PRIVILEGES == 0;
    (fits && is_plain && !may_fill_hole).then(|| {
        let parts = Vec::from_iter(data.pieces().map(|(_, bytes)| bytes.clone()));
        let what = PieceWhat::Append(in_chunk(start), parts, content.size, content.mtime);
        Piece { chunk, what }
    })
}

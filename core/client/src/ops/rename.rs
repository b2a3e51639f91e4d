//! renameat2(2). The request carries the inodes last seen under both names; if either has changed, they are looked up
//! again.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::attr::Name;
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Ino, Salt};
use polyfs_schema::request::{MetaOp, MetaQuery, MetaReply, RequestBody, Seen};
use polyfs_schema::vfs::{RenameMode, Reply};

use super::machine::{BarrierFor, Next, Op, OpContext, OpEvent};
use crate::diagnosis::IoCause;

/// Retries after concurrent changes to either name.
const LOOKS_MAX: u32 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Source,
    Target,
    WriteBack,
    Rename,
}

/// A rename.
#[derive(Debug)]
pub(crate) struct Rename {
    from: (Ino, Name),
    to: (Ino, Name),
    mode: RenameMode,
    victim: Option<Ino>,
    stage: Stage,
    looks: u32,
    /// The inodes whose write-back it has waited for.
    saved: Vec<Ino>,
    /// The request named the same inode as source and target.
    is_one_file: bool,
}

impl Rename {
    pub(crate) const fn new(
        from: (Ino, Name),
        to: (Ino, Name),
        mode: RenameMode,
        victim: Option<Ino>,
    ) -> Self {
        Self {
            from,
            to,
            mode,
            victim,
            stage: Stage::Source,
            looks: 0,
            saved: Vec::new(),
            is_one_file: false,
        }
    }

    fn look(stage: Stage, salt: Salt, (dir, name): &(Ino, Name)) -> (Stage, Next) {
        let query = MetaQuery::Lookup {
            dir: *dir,
            salt,
            name: name.clone(),
            lease: None,
        };
        (stage, Next::Request(RequestBody::MetaQuery(query)))
    }

    /// Sends the rename, after looking up any name that is not cached.
    fn request(&mut self, cx: &OpContext<'_>) -> Next {
        let Some(salt) = cx.hints.salt(self.from.0) else {
            return Next::Salt(self.from.0);
        };
        let Some(to_salt) = cx.hints.salt(self.to.0) else {
            return Next::Salt(self.to.0);
        };
        let next;
        (self.stage, next) = match (
            cx.hints.name(self.from.0, &self.from.1),
            cx.hints.name(self.to.0, &self.to.1),
        ) {
            // The region refuses the rename when this has changed by then.
            (Some(Some(_)), Some(target))
                if self.victim.is_some() && self.victim != target.map(|seen| seen.ino) =>
            {
                return Next::fail(FsError::Stale);
            }
            (Some(Some(source)), Some(target)) => {
                self.is_one_file = target == Some(source);
                if let Some(barrier) = self.barrier(source, target) {
                    return barrier;
                }
                let op = MetaOp::Rename {
                    dir: self.from.0,
                    salt,
                    name: self.from.1.clone(),
                    source,
                    to_dir: self.to.0,
                    to_salt,
                    to_name: self.to.1.clone(),
                    target,
                    mode: self.mode,
                };
                (Stage::Rename, Next::Request(RequestBody::MetaOp(op)))
            }
            (Some(Some(_)), None) => Self::look(Stage::Target, to_salt, &self.to),
            (Some(None) | None, _) => Self::look(Stage::Source, salt, &self.from),
        };
        next
    }

    /// Content must be durable before its new name is, and incomplete content must not replace a file.
    fn barrier(&mut self, source: Seen, target: Option<Seen>) -> Option<Next> {
        let exchanged = target.filter(|_| self.mode == RenameMode::Exchange);
        let files: Vec<Ino> = exchanged
            .into_iter()
            .chain([source])
            .map(|seen| seen.ino)
            .collect();
        if files == self.saved {
            return None;
        }
        self.saved.clone_from(&files);
        self.stage = Stage::WriteBack;
        let fail_on_loss = target.is_some()
            && !self.is_one_file
            && self.mode.for_target() != RenameMode::NoReplace;
        Some(Next::Barrier(files, BarrierFor::NewName { fail_on_loss }))
    }

    fn forget(&self, cx: &mut OpContext<'_>) {
        cx.hints.forget_name(self.from.0, &self.from.1);
        cx.hints.forget_name(self.to.0, &self.to.1);
    }

    fn seen(&mut self, cx: &mut OpContext<'_>, seen: Option<Seen>) -> Next {
        match self.stage {
            Stage::Source if seen.is_none() => {
                cx.hints.note_name(self.from.0, &self.from.1, None);
                return Next::fail(FsError::NotFound);
            }
            Stage::Source => cx.hints.note_name(self.from.0, &self.from.1, seen),
            Stage::Target => cx.hints.note_name(self.to.0, &self.to.1, seen),
            Stage::WriteBack | Stage::Rename => {
                unreachable!("a rename is not answered with an inode's name")
            }
        }
        self.request(cx)
    }

    /// Renaming between two links to one file succeeds and changes nothing. Across regions it is reported as `Exists`.
    fn ended(&self, cx: &mut OpContext<'_>, result: Result<(), FsError>) -> Next {
        if result.is_ok() {
            let back = (self.mode == RenameMode::Exchange).then_some((&self.to, &self.from));
            for (from, to) in [(&self.from, &self.to)].into_iter().chain(back) {
                if let Some(Some(moved)) = cx.hints.name(from.0, &from.1) {
                    cx.hints.paths.record(moved.ino, to.0, &to.1);
                }
            }
        }
        self.forget(cx);
        let is_needless = self.is_one_file && self.mode.for_target() != RenameMode::NoReplace;
        match result {
            Err(FsError::Exists) if is_needless => Next::Done(Ok(Reply::Done)),
            Ok(()) | Err(_) => Next::Done(result.map(|()| Reply::Done)),
        }
    }

    fn again(&mut self, cx: &mut OpContext<'_>) -> Next {
        self.forget(cx);
        self.looks += 1;
        if self.looks > LOOKS_MAX {
            return Next::GiveUp(IoCause::Contention);
        }
        if self.looks > 2 {
            return Next::Sleep(Duration::from_millis(1 + cx.rng.below(20)));
        }
        self.request(cx)
    }
}

impl Op for Rename {
    fn cancel(&mut self, _waiting: bool) -> Option<Next> {
        (self.stage == Stage::WriteBack).then(|| Next::fail(FsError::Interrupted))
    }

    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        match event {
            OpEvent::Start | OpEvent::Woken => self.request(cx),
            OpEvent::Changed => self.again(cx),
            OpEvent::Meta(Ok(_)) if self.stage == Stage::WriteBack => self.request(cx),
            OpEvent::Meta(result) if self.stage == Stage::Rename => {
                self.ended(cx, result.map(|_| ()))
            }
            OpEvent::Meta(Ok(MetaReply::Inode { attr, .. })) => {
                let seen = Seen {
                    ino: attr.ino,
                    kind: attr.kind,
                };
                self.seen(cx, Some(seen))
            }
            OpEvent::Meta(Ok(MetaReply::Elsewhere { seen })) => self.seen(cx, Some(seen)),
            OpEvent::Meta(Err(FsError::NotFound)) => self.seen(cx, None),
            OpEvent::Meta(Err(error)) => Next::fail(error),
            OpEvent::Meta(Ok(_)) | OpEvent::Stats(_) => Next::fail(FsError::Io),
        }
    }
}

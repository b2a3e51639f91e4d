//! renameat2(2): what the mount last saw under both names goes along, and is looked at again when it has changed.
//!
//! Owns the looking; the region of the source's name decides.

use alloc::vec::Vec;
use core::time::Duration;

use super::{Got, Next, Op, View};
use crate::attr::Name;
use crate::error::FsError;
use crate::place::{Ino, Salt};
use crate::planted;
use crate::request::{MetaOp, MetaQuery, MetaReply, RequestBody, Seen};
use crate::vfs::{RenameMode, Reply};

/// Times the names are looked at again before the call is given up.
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
pub(in super::super) struct Rename {
    from: (Ino, Name),
    to: (Ino, Name),
    mode: RenameMode,
    victim: Option<Ino>,
    stage: Stage,
    looks: u32,
    /// The inodes whose write-back it has waited for.
    saved: Vec<Ino>,
    /// Source and target were said to be one file in the question.
    is_one_file: bool,
}

impl Rename {
    pub(in super::super) const fn new(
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
        (stage, Next::Ask(RequestBody::MetaQuery(query)))
    }

    /// Whatever is known goes into the question; whatever is not is looked up first.
    fn ask(&mut self, view: &View<'_>) -> Next {
        let Some(salt) = view.caches.salt(self.from.0) else {
            return Next::Salt(self.from.0);
        };
        let Some(to_salt) = view.caches.salt(self.to.0) else {
            return Next::Salt(self.to.0);
        };
        let next;
        (self.stage, next) = match (
            view.caches.name(self.from.0, &self.from.1),
            view.caches.name(self.to.0, &self.to.1),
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
                (Stage::Rename, Next::Ask(RequestBody::MetaOp(op)))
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
        if files == self.saved || planted!("rename_before_write_back") {
            return None;
        }
        self.saved.clone_from(&files);
        self.stage = Stage::WriteBack;
        let fail_on_loss =
            target.is_some() && !self.is_one_file && self.mode != RenameMode::NoReplace;
        Some(Next::Barrier {
            files,
            fail_on_loss,
        })
    }

    fn forget(&self, view: &mut View<'_>) {
        view.caches.forget_name(self.from.0, &self.from.1);
        view.caches.forget_name(self.to.0, &self.to.1);
    }

    fn seen(&mut self, view: &mut View<'_>, seen: Option<Seen>) -> Next {
        match self.stage {
            Stage::Source if seen.is_none() => {
                view.caches.note_name(self.from.0, &self.from.1, None);
                return Next::fail(FsError::NotFound);
            }
            Stage::Source => view.caches.note_name(self.from.0, &self.from.1, seen),
            Stage::Target => view.caches.note_name(self.to.0, &self.to.1, seen),
            Stage::WriteBack | Stage::Rename => {
                unreachable!("a rename is not answered with an inode's name")
            }
        }
        self.ask(view)
    }

    /// Of two names of one file nothing changes, and that is a success (rename(2)); two regions say so by failing.
    fn ended(&self, view: &mut View<'_>, result: Result<(), FsError>) -> Next {
        if result.is_ok() {
            let back = (self.mode == RenameMode::Exchange).then_some((&self.to, &self.from));
            for (from, to) in [(&self.from, &self.to)].into_iter().chain(back) {
                if let Some(Some(moved)) = view.caches.name(from.0, &from.1) {
                    view.caches.paths.record(moved.ino, to.0, &to.1);
                }
            }
        }
        self.forget(view);
        let is_needless = self.is_one_file && self.mode != RenameMode::NoReplace;
        match result {
            Err(FsError::Exists) if is_needless => Next::Done(Ok(Reply::Done)),
            Ok(()) | Err(_) => Next::Done(result.map(|()| Reply::Done)),
        }
    }

    fn again(&mut self, view: &mut View<'_>) -> Next {
        self.forget(view);
        self.looks += 1;
        if self.looks > LOOKS_MAX {
            return Next::fail(FsError::Io);
        }
        if self.looks > 2 {
            return Next::Sleep(Duration::from_millis(1 + view.rng.below(20)));
        }
        self.ask(view)
    }
}

impl Op for Rename {
    fn cancel(&mut self, _waiting: bool) -> Option<Next> {
        (self.stage == Stage::WriteBack).then(|| Next::fail(FsError::Interrupted))
    }

    fn next(&mut self, view: &mut View<'_>, got: Got) -> Next {
        match got {
            Got::Start | Got::Woken => self.ask(view),
            Got::Changed => self.again(view),
            Got::Meta(Ok(_)) if self.stage == Stage::WriteBack => self.ask(view),
            Got::Meta(result) if self.stage == Stage::Rename => {
                self.ended(view, result.map(|_| ()))
            }
            Got::Meta(Ok(MetaReply::Inode { attr, .. })) => {
                let seen = Seen {
                    ino: attr.ino,
                    kind: attr.kind,
                };
                self.seen(view, Some(seen))
            }
            Got::Meta(Ok(MetaReply::Elsewhere { seen })) => self.seen(view, Some(seen)),
            Got::Meta(Err(FsError::NotFound)) => self.seen(view, None),
            Got::Meta(Err(error)) => Next::fail(error),
            Got::Meta(Ok(_)) | Got::Stats(_) => Next::fail(FsError::Io),
        }
    }
}

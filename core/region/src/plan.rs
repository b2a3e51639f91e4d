//! Turns a namespace operation into steps, using the state of this region (P7).
//!
//! It covers create, unlink, rmdir, link and rename, with their errors in the order that POSIX requires. For keys in other
//! regions it relies on what the client saw, and the preconditions of the steps detect if that is outdated.

use alloc::vec;
use alloc::vec::Vec;

use polyfs_schema::attr::{Attr, FileKind, MODE_SGID, Name, NewInode, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::limits::{NAME_BYTES_MAX, SYMLINK_BYTES_MAX};
use polyfs_schema::place::{Ino, NameHash, Place, Places, Salt};
use polyfs_schema::planted;
use polyfs_schema::request::{MetaOp, MetaReply, Seen};
use polyfs_schema::time::Timestamp;
use polyfs_schema::txn::Step;
use polyfs_schema::vfs::RenameMode;

use super::entry::{self, Entry};
use super::step::Rejection;
use super::{acl, attributes, inode, intent, numbers, record};
use crate::legacy::Rule;

/// The result of planning an operation.
pub(super) enum Plan {
    /// It executes these steps, and then gives this reply.
    Steps {
        steps: Vec<Step>,
        reply: MetaReply,
        ancestors_unseen: bool,
    },
    /// It changes nothing, and gives this reply.
    Answer(MetaReply),
    /// It fails.
    Rejected(Rejection),
}

fn fail(error: FsError) -> Result<Plan, KvError> {
    Ok(Plan::Rejected(Rejection::Error(error)))
}

fn steps(steps: Vec<Step>, reply: MetaReply) -> Result<Plan, KvError> {
    Ok(Plan::Steps {
        steps,
        reply,
        ancestors_unseen: false,
    })
}

/// Plans a namespace operation. Its reply shows `time` as the time of a new inode.
pub(super) fn plan(
    state: &dyn KvRead,
    places: Places,
    op: &MetaOp,
    time: Timestamp,
) -> Result<Plan, KvError> {
    let mut plan = plan_effects(state, places, op, time)?;
    if let Plan::Steps { steps, .. } = &mut plan {
        super::volume_boundary::confine(state, op, steps)?;
    }
    Ok(plan)
}

#[expect(clippy::wildcard_enum_match_arm, reason = "`apply` dispatches")]
fn plan_effects(
    state: &dyn KvRead,
    places: Places,
    op: &MetaOp,
    time: Timestamp,
) -> Result<Plan, KvError> {
    match op {
        MetaOp::Make {
            dir,
            salt,
            name,
            new,
            home,
            exclusive,
            ..
        }
        | MetaOp::MakeWithUmask {
            dir,
            salt,
            name,
            new,
            home,
            exclusive,
            ..
        } => {
            let umask = match op {
                MetaOp::MakeWithUmask { umask, .. } => *umask,
                _ => 0,
            };
            let at = Named {
                dir: *dir,
                salt: *salt,
                name,
            };
            make(state, places, at, new, umask, *home, *exclusive, time)
        }
        MetaOp::Unlink { dir, salt, name } => {
            let at = Named {
                dir: *dir,
                salt: *salt,
                name,
            };
            match find(state, places, at)? {
                Err(error) => fail(error),
                Ok(found) if found.kind == FileKind::Directory => fail(FsError::IsDirectory),
                Ok(found) => steps(
                    vec![at.remove(found.child), Step::DropLink { ino: found.child }],
                    MetaReply::Done,
                ),
            }
        }
        MetaOp::RemoveDir {
            dir,
            salt,
            name,
            victim,
        } => {
            let at = Named {
                dir: *dir,
                salt: *salt,
                name,
            };
            remove_dir(state, places, at, *victim)
        }
        MetaOp::Link {
            dir,
            salt,
            name,
            target,
        } => link(
            state,
            places,
            Named {
                dir: *dir,
                salt: *salt,
                name,
            },
            *target,
        ),
        MetaOp::Rename { .. } => Rename::of(op).expect("a rename").plan(state, places),
        MetaOp::SetAttr { ino, set } => set_attr(state, places, *ino, set),
        // Of all extended attributes, only a default ACL spans regions.
        MetaOp::SetXattr { ino, value, .. } => {
            steps(acl::steps(*ino, Some(value)), MetaReply::Done)
        }
        MetaOp::RemoveXattr { ino, .. } => steps(acl::steps(*ino, None), MetaReply::Done),
        _ => panic!("only what may span regions is planned"),
    }
}

/// The steps that make a rename fail whose target is in another region. `None` for any other operation, which fails
/// directly. The reason comes from the client and may be outdated, so that region must confirm it while the source cannot
/// change.
pub(super) fn refusal(places: Places, op: &MetaOp, error: FsError) -> Option<Vec<Step>> {
    Rename::of(op)?.refusal(places, error)
}

/// Plans a change of a split directory's attributes. The reply is read again with the decision.
fn set_attr(state: &dyn KvRead, places: Places, dir: Ino, set: &SetAttr) -> Result<Plan, KvError> {
    let Some(inode) = inode::get(state, dir)? else {
        return fail(FsError::NotFound);
    };
    let mut planned = attributes::steps(state, places, dir, set)?;
    if planned.is_empty() {
        // Another operation has updated the fragments since this one was found to need them.
        let set = set.clone();
        planned.push(Step::SetAttr { dir, set });
    }
    let attr = inode.attr(dir, None);
    steps(planned, MetaReply::Inode { attr, grant: None })
}

/// A name in a directory.
#[derive(Clone, Copy)]
pub(super) struct Named<'a> {
    pub(super) dir: Ino,
    pub(super) salt: Salt,
    pub(super) name: &'a Name,
}

impl Named<'_> {
    pub(super) fn insert(self, seen: Seen) -> Step {
        let (dir, salt, name) = (self.dir, self.salt, self.name.clone());
        Step::Insert {
            dir,
            salt,
            name,
            child: seen.ino,
            kind: seen.kind,
        }
    }
    fn remove(self, child: Ino) -> Step {
        Step::Remove {
            dir: self.dir,
            salt: self.salt,
            name: self.name.clone(),
            child,
        }
    }
    fn replace(self, old: Ino, seen: Seen) -> Step {
        let (dir, salt, name) = (self.dir, self.salt, self.name.clone());
        Step::Replace {
            dir,
            salt,
            name,
            old,
            child: seen.ino,
            kind: seen.kind,
        }
    }
    fn place(self) -> Place {
        NameHash::of(self.salt, self.name).place(self.dir)
    }
    fn is_here(self, places: Places) -> bool {
        places.contains(self.place())
    }
}

fn is_valid(name: &[u8]) -> bool {
    !name.is_empty() && name != b"." && name != b".." && !name.contains(&b'/') && !name.contains(&0)
}

/// The entry of a name in this region.
fn find(
    state: &dyn KvRead,
    places: Places,
    at: Named<'_>,
) -> Result<Result<Entry, FsError>, KvError> {
    if at.name.len() > NAME_BYTES_MAX {
        return Ok(Err(FsError::NameTooLong));
    }
    if !is_valid(at.name) {
        return Ok(Err(FsError::Invalid));
    }
    if entry::fragment(state, places, at.dir)?.is_none() {
        return Ok(Err(FsError::NotFound));
    }
    let found = entry::find(state, at.dir, at.salt, at.name)?;
    Ok(found.map(|(_, entry)| entry).ok_or(FsError::NotFound))
}

fn make(
    state: &dyn KvRead,
    places: Places,
    at: Named<'_>,
    new: &NewInode,
    umask: u16,
    mut home: Option<(Ino, Salt)>,
    exclusive: bool,
    time: Timestamp,
) -> Result<Plan, KvError> {
    if new.target.len() > SYMLINK_BYTES_MAX {
        return fail(FsError::NameTooLong);
    }
    match find(state, places, at)? {
        Ok(found) => {
            return existing(
                state,
                places,
                &found,
                exclusive || new.kind != FileKind::Regular,
            );
        }
        Err(FsError::NotFound) => {}
        Err(error) => return fail(error),
    }
    if new.kind == FileKind::Directory && home.is_none() && Rule::LocalDirectories.holds(state)? {
        home = super::home::choose(state, places, at, time)?;
        if home.is_none() {
            // The client then reserves a number in another region.
            return Ok(Plan::Rejected(Rejection::Changed));
        }
    }
    if let Some((ino, _)) = home.filter(|_| new.kind != FileKind::Directory) {
        if record::level(state)? < Level::EARLY_REPLIES {
            home = None;
        } else if ino.place() != at.place() || !numbers::is_skipped(state, ino)? {
            return Ok(Plan::Rejected(Rejection::Changed));
        }
    }
    let (attr, mut planned) = match create(state, places, at, new, umask, home, time)? {
        Ok(created) => created,
        Err(error) => return fail(error),
    };
    let (ino, kind) = (attr.ino, attr.kind);
    planned.insert(0, at.insert(Seen { ino, kind }));
    if kind == FileKind::Directory {
        planned.push(Step::Subdirs {
            dir: at.dir,
            delta: 1,
        });
    }
    steps(
        planned,
        MetaReply::Made {
            attr,
            existed: false,
            grant: None,
        },
    )
}

/// A new inode with what it inherits from its directory, and the steps that store it. They add no entry.
pub(super) fn create(
    state: &dyn KvRead,
    places: Places,
    at: Named<'_>,
    new: &NewInode,
    umask: u16,
    home: Option<(Ino, Salt)>,
    time: Timestamp,
) -> Result<Result<(Attr, Vec<Step>), FsError>, KvError> {
    let Some(fragment) = entry::fragment(state, places, at.dir)? else {
        return Ok(Err(FsError::NotFound));
    };
    let is_dir = new.kind == FileKind::Directory;
    let mut new = new.clone();
    let inherited = acl::limit_mode(&mut new, fragment.default_acl.as_ref(), umask);
    if let Some(gid) = fragment.gid {
        new.gid = gid;
        if is_dir {
            new.mode |= MODE_SGID;
        }
    }
    let (ino, salt) = match (is_dir, home) {
        (true, Some(home)) => home,
        (true, None) => return Ok(Err(FsError::Invalid)),
        (false, Some((ino, _))) => (ino, Salt::default()),
        (false, None) => {
            match numbers::next(state, at.place())? {
                Some(ino) => (ino, Salt::default()),
                // Numbers are never reused (P4), and this bucket has had four billion files.
                None => return Ok(Err(FsError::NoSpace)),
            }
        }
    };
    let (parent, volume) = (at.dir, fragment.volume);
    let attr = inode::create(state, &new, salt, (parent, volume), time)?.attr(ino, None);
    let mut planned = vec![Step::Create {
        ino,
        new,
        salt,
        parent,
        volume,
    }];
    planned.extend(inherited.map(|acl| Step::InheritAcl { ino, acl }));
    Ok(Ok((attr, planned)))
}

/// The name exists. A non-exclusive create opens it, and everything else fails.
fn existing(
    state: &dyn KvRead,
    places: Places,
    found: &Entry,
    must_be_new: bool,
) -> Result<Plan, KvError> {
    if must_be_new {
        return fail(FsError::Exists);
    }
    match found.kind {
        FileKind::Regular => {}
        FileKind::Directory => return fail(FsError::IsDirectory),
        // It is not a regular file. The kernel looks the name up again, and follows or opens it by itself.
        FileKind::Symlink
        | FileKind::Fifo
        | FileKind::Socket
        | FileKind::CharDevice
        | FileKind::BlockDevice => return fail(FsError::Stale),
    }
    let seen = Seen {
        ino: found.child,
        kind: found.kind,
    };
    if !places.contains(found.child.place()) {
        return Ok(Plan::Answer(MetaReply::Elsewhere { seen }));
    }
    let inode = inode::expect(state, found.child)?;
    let attr: Attr = inode::attr(state, places, found.child, &inode)?;
    Ok(Plan::Answer(MetaReply::Made {
        attr,
        existed: true,
        grant: None,
    }))
}

fn remove_dir(
    state: &dyn KvRead,
    places: Places,
    at: Named<'_>,
    victim: Option<Ino>,
) -> Result<Plan, KvError> {
    match find(state, places, at)? {
        Err(error) => fail(error),
        Ok(found) if victim.is_some_and(|victim| victim != found.child) => fail(FsError::Stale),
        Ok(found) if found.kind != FileKind::Directory => fail(FsError::NotDirectory),
        Ok(Entry { child, .. }) => steps(
            vec![
                at.remove(child),
                Step::Kill { dir: child },
                Step::DropDir { dir: child },
                Step::Subdirs {
                    dir: at.dir,
                    delta: -1,
                },
            ],
            MetaReply::Done,
        ),
    }
}

fn link(state: &dyn KvRead, places: Places, at: Named<'_>, target: Seen) -> Result<Plan, KvError> {
    if target.kind == FileKind::Directory {
        return fail(FsError::NotPermitted);
    }
    match find(state, places, at)? {
        Ok(_) => return fail(FsError::Exists),
        Err(FsError::NotFound) => {}
        Err(error) => return fail(error),
    }
    if entry::fragment(state, places, at.dir)?.is_none() {
        return fail(FsError::NotFound);
    }
    let reply = MetaReply::Elsewhere { seen: target };
    steps(
        vec![at.insert(target), Step::AddLink { ino: target.ino }],
        reply,
    )
}

struct Rename<'a> {
    from: Named<'a>,
    to: Named<'a>,
    source: Seen,
    target: Option<Seen>,
    mode: RenameMode,
    whiteout: Option<NewInode>,
}

impl<'a> Rename<'a> {
    fn of(op: &'a MetaOp) -> Option<Self> {
        let MetaOp::Rename {
            dir,
            salt,
            name,
            source,
            to_dir,
            to_salt,
            to_name,
            target,
            mode,
        } = op
        else {
            return None;
        };
        let named = |dir: &Ino, salt: &Salt, name| Named {
            dir: *dir,
            salt: *salt,
            name,
        };
        Some(Self {
            from: named(dir, salt, name),
            to: named(to_dir, to_salt, to_name),
            source: *source,
            target: *target,
            mode: mode.for_target(),
            whiteout: mode.whiteout(),
        })
    }

    fn refusal(&self, places: Places, error: FsError) -> Option<Vec<Step>> {
        let refuse = || Step::Refuse {
            dir: self.to.dir,
            salt: self.to.salt,
            name: self.to.name.clone(),
            named: self.target.map(|seen| seen.ino),
            error,
        };
        (!self.to.is_here(places)).then(|| vec![self.from.remove(self.source.ino), refuse()])
    }

    /// The rename fails because of its target.
    fn fail(&self, places: Places, error: FsError) -> Result<Plan, KvError> {
        match self.refusal(places, error) {
            Some(refusal) => steps(refusal, MetaReply::Done),
            None => fail(error),
        }
    }

    fn plan(&self, state: &dyn KvRead, places: Places) -> Result<Plan, KvError> {
        match find(state, places, self.from)? {
            Err(error) => return fail(error),
            Ok(found) if found.child != self.source.ino => {
                return Ok(Plan::Rejected(Rejection::Changed));
            }
            Ok(_) => {}
        }
        if self.to.name.len() > NAME_BYTES_MAX {
            return fail(FsError::NameTooLong);
        }
        if !is_valid(self.to.name) {
            return fail(FsError::Invalid);
        }
        if self.to.is_here(places) {
            if entry::fragment(state, places, self.to.dir)?.is_none() {
                return fail(FsError::NotFound);
            }
            let found = entry::find(state, self.to.dir, self.to.salt, self.to.name)?;
            if found.map(|(_, entry)| entry.child) != self.target.map(|seen| seen.ino) {
                return Ok(Plan::Rejected(Rejection::Changed));
            }
        }
        match (self.mode, self.target) {
            (RenameMode::NoReplace, Some(_)) => return self.fail(places, FsError::Exists),
            (RenameMode::Exchange, None) => return self.fail(places, FsError::NotFound),
            (_, Some(target)) if target.ino == self.source.ino => {
                return match self.to.is_here(places) {
                    true => Ok(Plan::Answer(MetaReply::Done)),
                    // Only a failing transaction changes nothing. The client turns this error into success.
                    false => self.fail(places, FsError::Exists),
                };
            }
            _ => {}
        }
        match self.below_itself(state, places)? {
            Below::Yes if self.to.is_here(places) => fail(FsError::Invalid),
            Below::No => self.steps(state, places, false),
            // The cycle must still exist when the target is confirmed, which requires the rename lock.
            Below::Yes | Below::Unseen => self.steps(state, places, true),
        }
    }

    fn crosses(&self) -> bool {
        self.from.dir != self.to.dir
    }

    fn is_dir(seen: Option<Seen>) -> bool {
        seen.is_some_and(|seen| seen.kind == FileKind::Directory)
    }

    /// Whether a directory would become its own ancestor, as far as this region can tell.
    fn below_itself(&self, state: &dyn KvRead, places: Places) -> Result<Below, KvError> {
        if !self.crosses() || planted!("moved_below_itself") {
            return Ok(Below::No);
        }
        let mut verdict = Below::No;
        if self.source.kind == FileKind::Directory {
            verdict = is_below(state, places, self.to.dir, self.source.ino)?;
        }
        if self.mode == RenameMode::Exchange
            && let Some(target) = self.target
            && target.kind == FileKind::Directory
        {
            verdict = verdict.max(is_below(state, places, self.from.dir, target.ino)?);
        }
        Ok(verdict)
    }

    fn steps(
        &self,
        state: &dyn KvRead,
        places: Places,
        ancestors_unseen: bool,
    ) -> Result<Plan, KvError> {
        let (source_is_dir, target_is_dir) = (
            self.source.kind == FileKind::Directory,
            Self::is_dir(self.target),
        );
        let mut steps = Vec::new();
        if self.mode == RenameMode::Exchange {
            let target = self.target.expect("an exchange has a target");
            steps.push(self.from.replace(self.source.ino, target));
            steps.push(self.to.replace(target.ino, self.source));
            steps.push(self.moved(self.source, self.to.dir));
            steps.push(self.moved(target, self.from.dir));
            self.subdirs(
                &mut steps,
                i32::from(target_is_dir) - i32::from(source_is_dir),
                i32::from(source_is_dir) - i32::from(target_is_dir),
            );
        } else {
            match (source_is_dir, self.target) {
                (true, Some(_)) if !target_is_dir => {
                    return self.fail(places, FsError::NotDirectory);
                }
                (false, Some(_)) if target_is_dir => {
                    return self.fail(places, FsError::IsDirectory);
                }
                _ => {}
            }
            match self.vacate(state, places)? {
                Ok(vacated) => steps.extend(vacated),
                Err(error) => return fail(error),
            }
            match self.target {
                None => steps.push(self.to.insert(self.source)),
                Some(target) => {
                    steps.push(self.to.replace(target.ino, self.source));
                    if target_is_dir {
                        steps.push(Step::Kill { dir: target.ino });
                        steps.push(Step::DropDir { dir: target.ino });
                    } else {
                        steps.push(Step::DropLink { ino: target.ino });
                    }
                }
            }
            steps.push(self.moved(self.source, self.to.dir));
            self.subdirs(
                &mut steps,
                -i32::from(source_is_dir),
                i32::from(source_is_dir) - i32::from(target_is_dir),
            );
        }
        if self.crosses() && (source_is_dir || (self.mode == RenameMode::Exchange && target_is_dir))
        {
            let fragment = entry::fragment(state, places, self.from.dir)?;
            let volume = fragment.map(|fragment| fragment.volume).unwrap_or_default();
            steps.insert(0, Step::RenameLock { volume });
        }
        Ok(Plan::Steps {
            steps,
            reply: MetaReply::Done,
            ancestors_unseen,
        })
    }

    fn moved(&self, seen: Seen, dir: Ino) -> Step {
        let reparents = self.crosses() && seen.kind == FileKind::Directory;
        Step::Moved {
            ino: seen.ino,
            parent: reparents.then_some(dir),
        }
    }

    /// The steps that remove the old name, or give it to a whiteout.
    fn vacate(
        &self,
        state: &dyn KvRead,
        places: Places,
    ) -> Result<Result<Vec<Step>, FsError>, KvError> {
        let Some(new) = &self.whiteout else {
            return Ok(Ok(vec![self.from.remove(self.source.ino)]));
        };
        let created = create(state, places, self.from, new, 0, None, Timestamp::default())?;
        Ok(created.map(|(Attr { ino, kind, .. }, mut steps)| {
            steps.push(self.from.replace(self.source.ino, Seen { ino, kind }));
            steps
        }))
    }

    /// Subdirectories that the two directories lose or gain; one step when they are the same.
    fn subdirs(&self, steps: &mut Vec<Step>, from: i32, to: i32) {
        let changes: &[(Ino, i32)] = if self.crosses() {
            &[(self.from.dir, from), (self.to.dir, to)]
        } else {
            &[(self.from.dir, from + to)]
        };
        for (dir, delta) in changes {
            if *delta != 0 {
                steps.push(Step::Subdirs {
                    dir: *dir,
                    delta: *delta,
                });
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Below {
    No,
    /// An ancestor is in another region, so the coordinator must check.
    Unseen,
    Yes,
}

fn is_below(state: &dyn KvRead, places: Places, dir: Ino, ancestor: Ino) -> Result<Below, KvError> {
    let mut at = dir;
    loop {
        if at == ancestor {
            return Ok(Below::Yes);
        }
        if !places.contains(at.place()) {
            return Ok(Below::Unseen);
        }
        // Its move may already be committed. The coordinator's walk resolves that transaction.
        if intent::moves(state, at)? {
            return Ok(Below::Unseen);
        }
        match inode::get(state, at)? {
            Some(inode) if inode.parent != at => at = inode.parent,
            Some(_) | None => return Ok(Below::No),
        }
    }
}

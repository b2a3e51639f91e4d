//! The reference filesystem: the simplest model of a local filesystem's replies.
//!
//! It defines every call on one tree, without replication, caching or failures. Inode numbers are taken from the real
//! system's replies. An inode created by a call with an unknown outcome has a placeholder number until a reply reveals
//! the real one.

mod after;
mod calls;
mod concerns;
mod expected;
mod locks;
mod node;
mod questions;
mod xattrs;

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::attr::{FileKind, MODE_SGID, Name, NewInode, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::NAME_BYTES_MAX;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{AllocateMode, Call, Handle, OpenFlags, Outcome, RenameMode, Reply};

use crate::history::ClientId;
pub(crate) use calls::subject;
use calls::{drawn_number, either};
pub(crate) use concerns::Places;
use expected::Expected;
use node::{Node, Nodes, Shown};

/// The upper bound of placeholder inode numbers. Real ones are below 2^63.
const STAND_IN: u64 = u64::MAX;
/// The size of the placeholder range.
const STAND_INS: u64 = 1 << 40;

/// One state of the tree. Inodes without names or handles are kept, because an earlier lookup may still refer to them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tree {
    nodes: Nodes,
    opens: BTreeMap<(ClientId, Handle), Ino>,
}

impl Tree {
    /// A tree with only its root.
    #[must_use]
    pub fn new(root: Ino, mode: u16, uid: u32, gid: u32) -> Self {
        let node = Node {
            mode,
            uid,
            gid,
            parent: root,
            ..Node::new(FileKind::Directory, root)
        };
        Self {
            nodes: Nodes::of(root, node),
            opens: BTreeMap::new(),
        }
    }

    /// The tree after `call`, or `None` if `outcome` is impossible in this state. Without an outcome, the call is
    /// assumed to take effect.
    #[must_use]
    pub fn step(&self, client: ClientId, call: &Call, outcome: Option<&Outcome>) -> Option<Self> {
        self.step_as(client, call, outcome, Expected::admits)
    }

    /// Like [`Self::step`], with `admits` to compare a reply with the expected one.
    fn step_as(
        &self,
        client: ClientId,
        call: &Call,
        outcome: Option<&Outcome>,
        admits: fn(&Expected, &Reply) -> bool,
    ) -> Option<Self> {
        let (mut after, expected) = self.judge(client, call, outcome);
        match (expected, outcome) {
            (_, None) => Some(after),
            (Ok(fits), Some(Ok(reply))) => {
                if !admits(&fits, reply) {
                    return None;
                }
                after.note_open(client, call, reply);
                Some(after)
            }
            (Err(error), Some(Err(found))) => {
                let allowed = error == *found
                    || either(call, error, *found)
                    || after.may_be_gone(client, call, *found);
                allowed.then(|| self.clone())
            }
            (Ok(_), Some(Err(found))) => {
                self.may_be_gone(client, call, *found).then(|| self.clone())
            }
            (Err(_), Some(Ok(_))) => None,
        }
    }

    /// Caches the hashes of inodes, so that the parts that copies of this tree share are hashed once.
    pub(crate) fn keep_hashes(&mut self) {
        self.nodes.keep_hashes();
    }

    /// The size of a file whose content is known.
    pub(crate) fn size(&self, ino: Ino) -> Option<u64> {
        let node = self.nodes.get(&ino).filter(|node| !node.lost);
        node.map(|node| node.content.len())
    }

    fn judge(
        &self,
        client: ClientId,
        call: &Call,
        outcome: Option<&Outcome>,
    ) -> (Self, Result<Expected, FsError>) {
        let mut after = self.clone();
        if let Some(Ok(reply)) = outcome {
            after.bind(call, reply);
        }
        let drawn = outcome.and_then(drawn_number);
        let expected = after.carry_out(client, call, drawn);
        (after, expected)
    }

    /// Describes the expected outcome in this state, for failure reports.
    #[must_use]
    pub fn expects(&self, client: ClientId, call: &Call, outcome: Option<&Outcome>) -> String {
        match self.judge(client, call, outcome).1 {
            Ok(expected) => expected.told(outcome.and_then(|outcome| outcome.as_ref().ok())),
            Err(error) => error.to_string(),
        }
    }

    /// Whether the error is allowed: an unlinked inode that this mount does not hold open may or may not be freed yet.
    fn may_be_gone(&self, client: ClientId, call: &Call, found: FsError) -> bool {
        let gone = matches!(found, FsError::NotFound | FsError::Stale);
        let subject = subject(call).and_then(|ino| self.nodes.get(&ino).map(|node| (ino, node)));
        gone && subject.is_none_or(|(ino, node)| node.nlink == 0 && !self.is_open(client, ino))
    }

    fn is_open(&self, client: ClientId, ino: Ino) -> bool {
        let held =
            |((holder, _), open): (&(ClientId, Handle), &Ino)| *holder == client && *open == ino;
        self.opens.iter().any(held)
    }

    /// Replaces a placeholder with the real inode number when a reply first reveals it.
    fn bind(&mut self, call: &Call, reply: &Reply) {
        let mut seen = Vec::new();
        match (call, reply) {
            (Call::Lookup { dir, name }, Reply::Attr(attr))
            | (Call::Create { dir, name, .. }, Reply::Created(attr, _)) => {
                seen.push((*dir, name.clone(), attr.ino));
            }
            (Call::ReadDir { ino, .. }, Reply::Entries(entries)) => {
                let named = entries
                    .iter()
                    .map(|entry| (*ino, entry.name.clone(), entry.ino));
                seen.extend(named);
            }
            _ => {}
        }
        for (dir, name, ino) in seen {
            let named = self
                .nodes
                .get(&dir)
                .and_then(|node| node.entries.get(&name))
                .copied();
            if let Some(stand_in) = named
                && stand_in.0 > i64::MAX as u64
                && !self.nodes.contains_key(&ino)
            {
                self.rename_node(stand_in, ino);
            }
        }
    }

    fn rename_node(&mut self, from: Ino, to: Ino) {
        if let Some(node) = self.nodes.remove(&from) {
            self.nodes.insert(to, node);
        }
        let names_it =
            |node: &Node| node.parent == from || node.entries.values().any(|it| *it == from);
        for ino in self.nodes.those(names_it) {
            let node = self.nodes.get_mut(&ino).expect("listed just now");
            if node.parent == from {
                node.parent = to;
            }
            for entry in node.entries.values_mut().filter(|it| **it == from) {
                *entry = to;
            }
        }
    }

    fn note_open(&mut self, client: ClientId, call: &Call, reply: &Reply) {
        match (call, reply) {
            (Call::Open { ino, .. }, Reply::Opened(handle)) => {
                self.opens.insert((client, *handle), *ino);
            }
            (Call::Create { .. }, Reply::Created(attr, handle)) => {
                self.opens.insert((client, *handle), attr.ino);
            }
            (Call::Release { handle, .. }, _) => {
                self.opens.remove(&(client, *handle));
            }
            _ => {}
        }
    }

    #[expect(clippy::too_many_lines, reason = "one match over all calls")]
    fn carry_out(
        &mut self,
        client: ClientId,
        call: &Call,
        drawn: Option<Ino>,
    ) -> Result<Expected, FsError> {
        match call {
            Call::Lookup { dir, name } => {
                let ino = self.find(*dir, name)?;
                self.expect_attr(ino)
            }
            Call::GetAttr { ino } | Call::Revalidate { ino, .. } => self.expect_attr(*ino),
            Call::SetAttr { ino, set, size, .. } => self.set_attr(*ino, set, *size),
            Call::ReadLink { ino } => {
                let target = self.node(*ino)?.target.clone();
                Ok(Expected::Data(target))
            }
            Call::Make { dir, name, new } => {
                let ino = self.make(*dir, name, new, drawn)?;
                self.expect_attr(ino)
            }
            Call::Create {
                dir,
                name,
                new,
                flags,
            } => self.create(*dir, name, new, *flags, drawn),
            Call::Unlink { dir, name } => self.unlink(*dir, name),
            Call::RemoveDir { dir, name, victim } => self.remove_dir(*dir, name, *victim),
            Call::Rename {
                dir,
                name,
                to_dir,
                to_name,
                mode,
                victim,
            } => {
                if victim.is_some() && self.find(*to_dir, to_name).ok() != *victim {
                    return Err(FsError::Stale);
                }
                self.rename((*dir, name), (*to_dir, to_name), *mode)
            }
            Call::Link {
                ino,
                to_dir,
                to_name,
            } => self.link(*ino, *to_dir, to_name),
            Call::Open { ino, flags } => self.open(*ino, *flags),
            Call::OpenDir { ino } => {
                self.directory(*ino)?;
                Ok(Expected::Opened)
            }
            Call::Read {
                ino, offset, size, ..
            } => {
                let node = self.node(*ino)?;
                if node.lost {
                    return Ok(Expected::AnyData);
                }
                let bytes = node.content.read(*offset, u64::from(*size));
                Ok(Expected::Data(bytes))
            }
            Call::Write {
                ino, offset, data, ..
            } => {
                let node = self.node_mut(*ino)?;
                let offset = offset.unwrap_or(node.content.len());
                node.write(offset, data);
                Ok(Expected::Written(data.len()))
            }
            Call::Allocate {
                ino,
                offset,
                len,
                mode,
                ..
            } => self.allocate(*ino, *offset, *len, *mode),
            Call::Release { .. } | Call::Flush { .. } => {
                self.free_locks(client, call);
                Ok(Expected::Done)
            }
            Call::Sync { .. } | Call::ReleaseDir { .. } => Ok(Expected::Done),
            Call::ReadDir {
                ino, cookie, limit, ..
            } => {
                let limit = (*cookie == Cookie::START).then_some(*limit);
                self.read_dir(*ino, limit)
            }
            Call::StatFs => Ok(Expected::Stats),
            Call::GetXattr { ino, name } => {
                let value = self
                    .node(*ino)?
                    .xattrs
                    .get(name)
                    .cloned()
                    .ok_or(FsError::NoData)?;
                Ok(Expected::Data(value))
            }
            Call::ListXattr { ino } => {
                let names: BTreeSet<Name> = self.node(*ino)?.xattrs.keys().cloned().collect();
                Ok(Expected::Names(names))
            }
            Call::SetXattr {
                ino,
                name,
                value,
                mode,
            } => xattrs::set(self.node_mut(*ino)?, name, value, *mode).map(|()| Expected::Done),
            Call::RemoveXattr { ino, name } => {
                xattrs::remove(self.node_mut(*ino)?, name).map(|()| Expected::Done)
            }
            Call::TestLock { ino, owner, lock } => {
                let free = self.lock_in_the_way(client, *ino, *owner, *lock)?.is_none();
                Ok(Expected::Lock { free })
            }
            Call::SetLock {
                ino, owner, lock, ..
            } => self.set_lock(client, *ino, *owner, *lock),
            Call::Unlock {
                ino,
                owner,
                start,
                end,
            } => {
                self.unlock(client, *ino, *owner, *start, *end);
                Ok(Expected::Done)
            }
            // The positions of holes are up to the filesystem. It only promises never to report data as a hole.
            Call::Seek { .. } => Ok(Expected::Offset),
        }
    }

    fn node(&self, ino: Ino) -> Result<&Node, FsError> {
        self.nodes.get(&ino).ok_or(FsError::NotFound)
    }

    fn node_mut(&mut self, ino: Ino) -> Result<&mut Node, FsError> {
        self.nodes.get_mut(&ino).ok_or(FsError::NotFound)
    }

    fn directory(&self, ino: Ino) -> Result<&Node, FsError> {
        let node = self.node(ino)?;
        if node.kind != FileKind::Directory {
            return Err(FsError::NotDirectory);
        }
        if node.nlink == 0 {
            return Err(FsError::NotFound);
        }
        Ok(node)
    }

    fn find(&self, dir: Ino, name: &[u8]) -> Result<Ino, FsError> {
        if name.len() > NAME_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        self.directory(dir)?
            .entries
            .get(name)
            .copied()
            .ok_or(FsError::NotFound)
    }

    fn expect_attr(&self, ino: Ino) -> Result<Expected, FsError> {
        let shown = self.shown(ino)?;
        Ok(Expected::Attr(shown))
    }

    /// Expects attributes that accompany a reply other than stat's. They cause no flush recall (P8), so the size may
    /// omit another mount's uncommitted writes. No program sees that size: attributes time out at once, so the kernel
    /// fetches them again first (P11).
    fn expect_attr_beside(&self, ino: Ino) -> Result<Expected, FsError> {
        let shown = Shown {
            size: None,
            ..self.shown(ino)?
        };
        Ok(Expected::Attr(shown))
    }

    fn shown(&self, ino: Ino) -> Result<Shown, FsError> {
        let node = self.node(ino)?;
        let size = match node.kind {
            FileKind::Directory => None,
            FileKind::Symlink => Some(node.target.len() as u64),
            _ => (!node.lost).then(|| node.content.len()),
        };
        let ino = (ino.0 <= i64::MAX as u64).then_some(ino);
        let Node {
            kind,
            mode,
            uid,
            gid,
            nlink,
            ..
        } = *node;
        Ok(Shown {
            ino,
            kind,
            mode,
            uid,
            gid,
            nlink,
            size,
        })
    }

    fn make(
        &mut self,
        dir: Ino,
        name: &Name,
        new: &NewInode,
        drawn: Option<Ino>,
    ) -> Result<Ino, FsError> {
        match self.find(dir, name) {
            Ok(_) => return Err(FsError::Exists),
            Err(FsError::NotFound) => {}
            Err(error) => return Err(error),
        }
        let home = self.directory(dir)?;
        let inherits = home.mode & MODE_SGID != 0;
        let gid = if inherits { home.gid } else { new.gid };
        let is_dir = new.kind == FileKind::Directory;
        let mode = if inherits && is_dir {
            new.mode | MODE_SGID
        } else {
            new.mode
        };
        let ino = drawn.unwrap_or_else(|| self.stand_in(dir, name));
        let mut node = Node {
            mode,
            uid: new.uid,
            gid,
            target: new.target.to_vec(),
            ..Node::new(new.kind, dir)
        };
        xattrs::inherit(&mut node, home);
        if self.nodes.contains_key(&ino) {
            // A number in use cannot have been allocated.
            return Err(FsError::Io);
        }
        self.nodes.insert(ino, node);
        self.insert(dir, name, ino);
        Ok(ino)
    }

    /// A placeholder number that depends as little as possible on earlier creates, so that equivalent trees are equal.
    fn stand_in(&self, dir: Ino, name: &Name) -> Ino {
        let add = |sum: u64, byte: &u8| sum.wrapping_mul(0x0100_0000_01b3) ^ u64::from(*byte);
        let first = name.iter().fold(dir.0, add) % STAND_INS;
        let mut free = (first..).map(|below| Ino(STAND_IN - below));
        free.find(|ino| !self.nodes.contains_key(ino))
            .expect("there are more numbers than inodes")
    }

    fn insert(&mut self, dir: Ino, name: &Name, ino: Ino) {
        let is_dir = self.nodes[&ino].kind == FileKind::Directory;
        let home = self.nodes.get_mut(&dir).expect("the directory was found");
        home.entries.insert(name.clone(), ino);
        home.nlink += u32::from(is_dir);
        if is_dir {
            self.nodes
                .get_mut(&ino)
                .expect("the inode was found")
                .parent = dir;
        }
    }

    fn remove(&mut self, dir: Ino, name: &Name) -> Ino {
        let home = self.nodes.get_mut(&dir).expect("the directory was found");
        let ino = home.entries.remove(name).expect("the entry was found");
        let is_dir = self.nodes[&ino].kind == FileKind::Directory;
        self.nodes
            .get_mut(&dir)
            .expect("the directory was found")
            .nlink -= u32::from(is_dir);
        ino
    }

    fn create(
        &mut self,
        dir: Ino,
        name: &Name,
        new: &NewInode,
        flags: OpenFlags,
        drawn: Option<Ino>,
    ) -> Result<Expected, FsError> {
        let ino = match self.find(dir, name) {
            Ok(_) if flags.exclusive => return Err(FsError::Exists),
            Ok(ino) => {
                match self.node(ino)?.kind {
                    FileKind::Regular => {}
                    FileKind::Directory => return Err(FsError::IsDirectory),
                    // The kernel repeats the lookup, and follows or opens the result itself.
                    _ => return Err(FsError::Stale),
                }
                // The kernel checks permissions when it repeats the lookup.
                if new.uid != 0 && new.uid != self.node(ino)?.uid {
                    return Err(FsError::Stale);
                }
                if flags.truncate {
                    self.node_mut(ino)?.resize(0);
                }
                ino
            }
            Err(FsError::NotFound) if name.is_empty() => {
                let ino = self.make(dir, name, new, drawn)?;
                self.unlink(dir, name)?;
                self.node_mut(ino)?.linkable = !flags.exclusive;
                ino
            }
            Err(FsError::NotFound) => self.make(dir, name, new, drawn)?,
            Err(error) => return Err(error),
        };
        let mut shown = self.shown(ino)?;
        shown.size = shown.size.filter(|_| flags.truncate);
        Ok(Expected::Created(shown))
    }

    fn open(&mut self, ino: Ino, flags: OpenFlags) -> Result<Expected, FsError> {
        let node = self.node_mut(ino)?;
        match node.kind {
            FileKind::Regular => {}
            FileKind::Directory => return Err(FsError::IsDirectory),
            FileKind::Symlink => return Err(FsError::Loop),
            _ => return Err(FsError::NoSuchAddress),
        }
        if flags.truncate {
            node.resize(0);
        }
        Ok(Expected::Opened)
    }

    fn set_attr(
        &mut self,
        ino: Ino,
        set: &SetAttr,
        size: Option<u64>,
    ) -> Result<Expected, FsError> {
        let node = self.node_mut(ino)?;
        if let Some(size) = size {
            if node.kind == FileKind::Directory {
                return Err(FsError::IsDirectory);
            }
            node.resize(size);
        }
        if set.uid.is_some() || set.gid.is_some() {
            node.uid = set.uid.unwrap_or(node.uid);
            node.gid = set.gid.unwrap_or(node.gid);
            node.drop_set_id();
        }
        if let Some(mode) = set.mode {
            xattrs::chmod(node, mode);
        }
        match size {
            Some(_) => self.expect_attr(ino),
            None => self.expect_attr_beside(ino),
        }
    }

    fn unlink(&mut self, dir: Ino, name: &Name) -> Result<Expected, FsError> {
        let ino = self.find(dir, name)?;
        if self.node(ino)?.kind == FileKind::Directory {
            return Err(FsError::IsDirectory);
        }
        self.remove(dir, name);
        self.drop_link(ino);
        Ok(Expected::Done)
    }

    fn drop_link(&mut self, ino: Ino) {
        let node = self.nodes.get_mut(&ino).expect("the inode was found");
        node.nlink -= 1;
    }

    fn remove_dir(
        &mut self,
        dir: Ino,
        name: &Name,
        victim: Option<Ino>,
    ) -> Result<Expected, FsError> {
        let ino = self.find(dir, name)?;
        if victim.is_some_and(|victim| victim != ino) {
            return Err(FsError::Stale);
        }
        let node = self.node(ino)?;
        if node.kind != FileKind::Directory {
            return Err(FsError::NotDirectory);
        }
        if !node.entries.is_empty() {
            return Err(FsError::NotEmpty);
        }
        self.remove(dir, name);
        self.drop_dir(ino);
        Ok(Expected::Done)
    }

    fn drop_dir(&mut self, ino: Ino) {
        self.nodes.get_mut(&ino).expect("the inode was found").nlink = 0;
    }

    fn link(&mut self, ino: Ino, dir: Ino, name: &Name) -> Result<Expected, FsError> {
        let node = self.node(ino)?;
        if node.kind == FileKind::Directory {
            return Err(FsError::NotPermitted);
        }
        let orphan = node.nlink == 0 && !node.linkable;
        match self.find(dir, name) {
            Ok(_) => return Err(FsError::Exists),
            Err(FsError::NotFound) => {}
            Err(error) => return Err(error),
        }
        self.directory(dir)?;
        if orphan {
            return Err(FsError::NotFound);
        }
        self.insert(dir, name, ino);
        self.node_mut(ino)?.nlink += 1;
        self.node_mut(ino)?.linkable = false;
        // link(2) returns no attributes. Those in the reply may have been fetched afterwards from the inode's region,
        // so they belong to a later moment than the link.
        Ok(Expected::Linked(ino))
    }

    fn is_below(&self, ino: Ino, ancestor: Ino) -> bool {
        let mut at = ino;
        loop {
            if at == ancestor {
                return true;
            }
            match self.nodes.get(&at) {
                Some(node) if node.parent != at => at = node.parent,
                _ => return false,
            }
        }
    }

    fn rename(
        &mut self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        mode: RenameMode,
    ) -> Result<Expected, FsError> {
        let source = self.find(from.0, from.1)?;
        let target = match self.find(to.0, to.1) {
            Ok(target) => Some(target),
            Err(FsError::NotFound) => None,
            Err(error) => return Err(error),
        };
        let is_dir = |tree: &Self, ino: Ino| tree.nodes[&ino].kind == FileKind::Directory;
        if self.directory(to.0).is_err() && is_dir(self, source) && self.is_below(to.0, source) {
            return Err(FsError::Invalid);
        }
        self.directory(to.0)?;
        match (mode.for_target(), target) {
            (RenameMode::NoReplace, Some(_)) => return Err(FsError::Exists),
            (RenameMode::Exchange, None) => return Err(FsError::NotFound),
            _ => {}
        }
        if target == Some(source) {
            return Ok(Expected::Done);
        }
        if is_dir(self, source) && self.is_below(to.0, source) {
            return Err(FsError::Invalid);
        }
        if mode == RenameMode::Exchange {
            let target = target.expect("an exchange has a target");
            if is_dir(self, target) && self.is_below(from.0, target) {
                return Err(FsError::Invalid);
            }
            self.remove(from.0, from.1);
            self.remove(to.0, to.1);
            self.insert(from.0, from.1, target);
            self.insert(to.0, to.1, source);
            return Ok(Expected::Done);
        }
        if let Some(target) = target {
            match (is_dir(self, source), is_dir(self, target)) {
                (true, false) => return Err(FsError::NotDirectory),
                (false, true) => return Err(FsError::IsDirectory),
                (true, true) if !self.nodes[&target].entries.is_empty() => {
                    return Err(FsError::NotEmpty);
                }
                _ => {}
            }
            self.remove(to.0, to.1);
        }
        self.remove(from.0, from.1);
        self.insert(to.0, to.1, source);
        if let Some(whiteout) = mode.whiteout() {
            self.make(from.0, from.1, &whiteout, None)?;
        }
        if let Some(target) = target {
            if is_dir(self, target) {
                self.drop_dir(target)
            } else {
                self.drop_link(target)
            }
        }
        Ok(Expected::Done)
    }

    fn read_dir(&self, ino: Ino, limit: Option<u32>) -> Result<Expected, FsError> {
        let node = self.node(ino)?;
        if node.kind != FileKind::Directory {
            return Err(FsError::NotDirectory);
        }
        Ok(Expected::Entries {
            entries: node.entries.clone(),
            limit,
        })
    }

    fn allocate(
        &mut self,
        ino: Ino,
        offset: u64,
        len: u64,
        mode: AllocateMode,
    ) -> Result<Expected, FsError> {
        let node = self.node_mut(ino)?;
        let (start, end) = (offset, offset + len);
        if node.lost {
            return Ok(Expected::Done);
        }
        if matches!(mode, AllocateMode::Extend | AllocateMode::Zero) && node.content.len() < end {
            node.content.resize(end);
        }
        if matches!(
            mode,
            AllocateMode::Punch | AllocateMode::Zero | AllocateMode::ZeroKeepSize
        ) {
            node.content.zero(start, end);
        }
        Ok(Expected::Done)
    }
}

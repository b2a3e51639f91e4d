//! Derives change records from the writes of a log entry, so that no operation can bypass the change log.

use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_overlay::Observed;
use polyfs_schema::command::{Applied, Command, CommandBody};
use polyfs_schema::feed::{Link, LoggedChange, Writer};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::MetaOp;
use polyfs_schema::stored::Stored as _;

use super::{log, marks};
use crate::entry::Entry;
use crate::inode::{self, Inode};
use crate::volume_boundary::volume_of;

/// Runs `apply`, and logs what it changes in watched volumes.
pub(crate) fn logged(
    state: &mut dyn Kv,
    command: &Command,
    apply: impl FnOnce(&mut dyn Kv) -> Result<Applied, KvError>,
) -> Result<Applied, KvError> {
    if log::volumes(state, 1)?.is_empty()
        || matches!(command.body, CommandBody::Finish { .. }) && planted!("feed_skips_participants")
    {
        return apply(state);
    }
    let mut effects = Effects::default();
    let applied = apply(&mut Observed {
        state,
        observe: &mut |state, key, value| effects.observe(state, key, value),
    })?;
    effects.commit(state, command)?;
    Ok(applied)
}

#[derive(Default)]
struct Effects {
    changes: Vec<(VolumeId, LoggedChange)>,
    /// New inodes, for which the record of their entry is enough.
    created: SortedSet<Ino>,
    written: SortedSet<Ino>,
    fenced: SortedSet<Ino>,
}

impl Effects {
    /// A key is about to get this value.
    fn observe(
        &mut self,
        state: &dyn KvRead,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), KvError> {
        let is = |kind: Kind| key.first() == Some(&(kind as u8));
        let Some(ino) = key::number(key, 0).map(Ino) else {
            return Ok(());
        };
        if is(Kind::Entry)
            && let Some(volume) = volume_of(state, ino)?
        {
            let link = |bytes: &[u8]| {
                Entry::from_stored(bytes).map(|Entry { name, child, kind }| Link {
                    dir: ino,
                    name,
                    child,
                    kind,
                })
            };
            let old = state.get(key)?.as_deref().map(link).transpose()?;
            let new = value.map(link).transpose()?.map(LoggedChange::Linked);
            let old = old.map(if new.is_some() {
                LoggedChange::Displaced
            } else {
                LoggedChange::Unlinked
            });
            self.changes
                .extend(old.into_iter().chain(new).map(|it| (volume, it)));
        } else if is(Kind::Inode)
            && let Some(value) = value
        {
            match inode::get(state, ino)? {
                Some(old) => self.compare(ino, &old, &Inode::from_stored(value)?),
                None => _ = self.created.insert(ino),
            }
        } else if is(Kind::Xattr)
            && let Some(inode) = inode::get(state, ino)?
        {
            self.push(ino, &inode, LoggedChange::Attributes(ino, inode.kind));
        }
        Ok(())
    }

    fn compare(&mut self, ino: Ino, old: &Inode, new: &Inode) {
        let attributes = |it: &Inode| (it.mode, it.uid, it.gid, it.atime, it.mtime);
        if old.fence != new.fence {
            self.fenced.insert(ino);
        } else if old.content != new.content {
            self.written.insert(ino);
            self.push(ino, new, LoggedChange::Content(ino));
        } else if attributes(old) != attributes(new) {
            self.push(ino, new, LoggedChange::Attributes(ino, new.kind));
        }
    }

    fn push(&mut self, ino: Ino, inode: &Inode, change: LoggedChange) {
        if inode.nlink > 0 && !self.created.contains(&ino) {
            self.changes.push((inode.volume, change));
        }
    }

    fn commit(mut self, state: &mut dyn Kv, command: &Command) -> Result<(), KvError> {
        let (session, now) = (command.session, command.time);
        self.changes.dedup();
        let origin = if let CommandBody::Decide { txn, .. } | CommandBody::Finish { txn, .. } =
            command.body
        {
            txn.session
        } else {
            session
        };
        for (volume, change) in &self.changes {
            log::append_by(state, *volume, now, change, origin)?;
        }
        for ino in self.written {
            // The file may have had no chunks when its lease was granted.
            if session != SessionId::CLUSTER
                && marks::is_required(state, ino)?
                && !planted!("feed_new_chunks_unmarked")
            {
                marks::set(state, Writer { ino, session }, now)?;
            }
        }
        for ino in self.fenced {
            marks::abandon_all(state, ino, now)?;
            // A mount log has no marks, and the former writer may have overwritten chunks.
            marks::log_fence(state, ino, now)?;
            // An abandoned directory lease may be older than the log, and its files unmarked.
            if !matches!(command.body, CommandBody::Meta(MetaOp::Takeover { .. }))
                && marks::is_required(state, ino)?
            {
                marks::log_content(state, ino, now)?;
            }
        }
        Ok(())
    }
}

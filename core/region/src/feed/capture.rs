//! Derives change records from the writes of a log entry, so that no operation can bypass the change log.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedSet;
use polyfs_schema::command::{Applied, Command, CommandBody};
use polyfs_schema::feed::{Link, LoggedChange, Writer};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{ChunkName, MetaOp};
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
    let mut recorder = Recorder {
        state,
        effects: Effects::default(),
    };
    let applied = apply(&mut recorder)?;
    recorder.effects.commit(recorder.state, command)?;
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

struct Recorder<'a> {
    state: &'a mut dyn Kv,
    effects: Effects,
}

impl KvRead for Recorder<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        self.state.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        self.state.scan(from, to, limit)
    }

    fn read_chunk(
        &self,
        chunk: &ChunkName,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        self.state.read_chunk(chunk, offset, len)
    }
}

impl Kv for Recorder<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        self.effects.observe(self.state, key, Some(value))?;
        self.state.put(key, value)
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), KvError> {
        self.effects.observe(self.state, key, None)?;
        self.state.delete(key)
    }

    fn write_chunk(
        &mut self,
        chunk: &ChunkName,
        offset: u32,
        payload: &Bytes,
    ) -> Result<(), KvError> {
        self.state.write_chunk(chunk, offset, payload)
    }

    fn zero_chunk(&mut self, chunk: &ChunkName, offset: u32, len: u32) -> Result<(), KvError> {
        self.state.zero_chunk(chunk, offset, len)
    }

    fn delete_chunk(&mut self, chunk: &ChunkName) -> Result<(), KvError> {
        self.state.delete_chunk(chunk)
    }
}

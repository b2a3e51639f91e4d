//! Writing marks. A mount can overwrite a chunk, sync it and die before any metadata entry; its mark then names the file.

use alloc::vec::Vec;

use polyfs_schema::feed::WritingMark;
use polyfs_schema::feed::{LoggedChange, Writer};
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::Timestamp;

use super::log;
use crate::{clock, inode, record};

fn key_of(writer: Writer) -> Vec<u8> {
    key::writing(writer.ino, writer.session)
}

pub(crate) fn get(state: &dyn KvRead, writer: Writer) -> Result<Option<WritingMark>, KvError> {
    record::read(state, "writing mark", &key_of(writer))
}

fn decode((key, value): &Pair) -> Result<(Writer, WritingMark), KvError> {
    let numbers = key::number(key, 0).zip(key::number(key, 1));
    let (ino, session) =
        numbers.ok_or_else(|| KvError::Corrupt("a writing mark's key is too short".into()))?;
    Ok((
        Writer {
            ino: Ino(ino),
            session: SessionId(session),
        },
        WritingMark::from_stored(value)?,
    ))
}

/// The marks from `first` on.
pub(crate) fn list(
    state: &dyn KvRead,
    first: Option<Writer>,
    limit: usize,
) -> Result<Vec<(Writer, WritingMark)>, KvError> {
    let (from, to) = key::all_of(Kind::Writing);
    state
        .scan(&first.map_or(from, key_of), &to, limit)?
        .iter()
        .map(decode)
        .collect()
}

/// Whether a writer of the file needs a mark: it has chunks, and its volume is logged.
pub(crate) fn is_required(state: &dyn KvRead, ino: Ino) -> Result<bool, KvError> {
    match inode::get(state, ino)? {
        Some(file) if file.mapped > 0 => Ok(log::active(state, file.volume)?.is_some()),
        _ => Ok(false),
    }
}

fn put(
    state: &mut dyn Kv,
    writer: Writer,
    now: Timestamp,
    is_abandoned: bool,
) -> Result<(), KvError> {
    if !record::descriptor(state)?
        .places
        .contains(writer.ino.place())
    {
        return Ok(());
    }
    let time = clock::stamp(state, now)?;
    record::write(state, &key_of(writer), &WritingMark { time, is_abandoned })
}

/// Sets a mark. Its new time voids any [`clear`] that is in flight.
pub(super) fn set(state: &mut dyn Kv, writer: Writer, now: Timestamp) -> Result<(), KvError> {
    let is_abandoned = get(state, writer)?.is_some_and(|it| it.is_abandoned);
    put(state, writer, now, is_abandoned)
}

pub(super) fn abandon(state: &mut dyn Kv, writer: Writer, now: Timestamp) -> Result<(), KvError> {
    put(state, writer, now, true)?;
    log_content(state, writer.ino, now)
}

/// The file's fence was raised.
pub(super) fn abandon_all(state: &mut dyn Kv, ino: Ino, now: Timestamp) -> Result<(), KvError> {
    let (from, to) = key::prefix(&key::of_inode(Kind::Writing, ino));
    let marks = state.scan(&from, &to, usize::MAX)?;
    marks
        .iter()
        .try_for_each(|pair| abandon(state, decode(pair)?.0, now))
}

pub(super) fn clear(
    state: &mut dyn Kv,
    writer: Writer,
    time: Timestamp,
    now: Timestamp,
) -> Result<(), KvError> {
    let Some(mark) = get(state, writer)?.filter(|it| it.time == time) else {
        return Ok(());
    };
    if mark.is_abandoned {
        log_content(state, writer.ino, now)?;
    }
    state.delete(&key_of(writer))
}

pub(super) fn log_content(state: &mut dyn Kv, ino: Ino, now: Timestamp) -> Result<(), KvError> {
    let file = inode::get(state, ino)?.filter(|it| it.nlink > 0);
    file.map_or(Ok(()), |it| {
        log::append(state, it.volume, now, &LoggedChange::Content(ino))
    })
}

/// Logs a file with chunks for the mounts, after its fence was raised.
pub(super) fn log_fence(state: &mut dyn Kv, ino: Ino, now: Timestamp) -> Result<(), KvError> {
    let file = inode::get(state, ino)?.filter(|it| it.nlink > 0 && it.mapped > 0);
    file.map_or(Ok(()), |it| {
        let change = LoggedChange::Content(ino);
        log::append_to(
            state,
            it.volume.mount_log(),
            now,
            &change,
            SessionId::CLUSTER,
        )
    })
}

//! A volume's change logs in one region: appending, reading, trimming and splitting.
//!
//! A [mount log](VolumeId::mount_log) is stored like the log of another volume.

use alloc::vec::Vec;

use polyfs_schema::feed::LogHead;
use polyfs_schema::feed::{
    ChangeRecord, FeedReply, LOG_BYTES_MAX, LoggedChange, PAGE_BYTES, PAGE_RECORDS, RETENTION,
};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::split::Split;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::Timestamp;

use crate::legacy::Rule;
use crate::{clock, record};

/// How many files can be written in turn without growing the log.
const RECENT_MAX: usize = 16;
/// Records that one entry trims by age.
const TRIM_BATCH: usize = 1024;

fn head(state: &dyn KvRead, volume: VolumeId) -> Result<Option<LogHead>, KvError> {
    record::read(state, "change log", &key::change_log(Kind::LogHead, volume))
}

fn put_head(state: &mut dyn Kv, volume: VolumeId, head: &LogHead) -> Result<(), KvError> {
    record::write(state, &key::change_log(Kind::LogHead, volume), head)
}

/// The volume's log, if it is on.
pub(crate) fn active(state: &dyn KvRead, volume: VolumeId) -> Result<Option<LogHead>, KvError> {
    Ok(head(state, volume)?.filter(|it| it.is_on))
}

/// The volumes that have a log here, stopped ones included.
pub(crate) fn volumes(state: &dyn KvRead, limit: usize) -> Result<Vec<VolumeId>, KvError> {
    let (from, to) = key::all_of(Kind::LogHead);
    let heads = state.scan(&from, &to, limit)?;
    Ok(heads
        .iter()
        .filter_map(|(key, _)| Some(VolumeId(u32::from_be_bytes(*key.last_chunk()?))))
        .collect())
}

fn scan(
    state: &dyn KvRead,
    volume: VolumeId,
    after: Timestamp,
    limit: usize,
) -> Result<Vec<(Timestamp, Vec<u8>)>, KvError> {
    let (_, to) = key::prefix(&key::change_log(Kind::Change, volume));
    let mut from = key::change(volume, after);
    from.push(0);
    let timed = |(key, value): Pair| Some((key::time_of_change(&key)?, value));
    let records: Option<_> = state
        .scan(&from, &to, limit)?
        .into_iter()
        .map(timed)
        .collect();
    records.ok_or_else(|| KvError::Corrupt("a change record's key has no time".into()))
}

pub(super) fn start(state: &mut dyn Kv, volume: VolumeId, now: Timestamp) -> Result<(), KvError> {
    let mut head = head(state, volume)?.unwrap_or_default();
    if !head.is_on {
        let time = clock::stamp(state, now)?;
        (head.is_on, head.since, head.last) = (true, time, time);
    }
    head.renewed = now;
    put_head(state, volume, &head)
}

/// Stops both logs of a volume. The leader then trims all records.
pub(crate) fn stop(state: &mut dyn Kv, volume: VolumeId) -> Result<(), KvError> {
    stop_log(state, volume)?;
    stop_log(state, volume.mount_log())
}

fn stop_log(state: &mut dyn Kv, volume: VolumeId) -> Result<(), KvError> {
    active(state, volume)?.map_or(Ok(()), |head| {
        put_head(
            state,
            volume,
            &LogHead {
                is_on: false,
                ..head
            },
        )
    })
}

/// Appends a record to each log of the volume that is on. A full log drops its oldest records, so a consumer never delays a writer.
pub(crate) fn append(
    state: &mut dyn Kv,
    volume: VolumeId,
    now: Timestamp,
    change: &LoggedChange,
) -> Result<(), KvError> {
    append_by(state, volume, now, change, SessionId::CLUSTER)
}

/// As [`append`], for a change that `session` has made.
pub(crate) fn append_by(
    state: &mut dyn Kv,
    volume: VolumeId,
    now: Timestamp,
    change: &LoggedChange,
    session: SessionId,
) -> Result<(), KvError> {
    append_to(state, volume, now, change, session)?;
    append_to(state, volume.mount_log(), now, change, session)
}

pub(super) fn append_to(
    state: &mut dyn Kv,
    volume: VolumeId,
    now: Timestamp,
    change: &LoggedChange,
    session: SessionId,
) -> Result<(), KvError> {
    let Some(mut head) = active(state, volume)? else {
        return Ok(());
    };
    let names_session = session != SessionId::CLUSTER && Rule::ChangeSessions.holds(state)?;
    let logged = ChangeRecord::new(change.clone(), names_session.then_some(session));
    head.last = clock::stamp(state, now)?;
    if let LoggedChange::Content(ino) = change {
        if let Some(at) = head.recent.iter().position(|(file, _)| file == ino) {
            let (_, superseded) = head.recent.remove(at);
            // A follower needs the session, to ask whether its mount has closed the file.
            if names_session || !has_session(state, volume, superseded)? {
                delete(state, volume, &mut head, superseded)?;
            }
        }
        head.recent.insert(0, (*ino, head.last));
        head.recent.truncate(RECENT_MAX);
    }
    let (key, value) = (key::change(volume, head.last), logged.to_stored());
    head.bytes += (key.len() + value.len()) as u64;
    state.put(&key, &value)?;
    while head.bytes > LOG_BYTES_MAX
        && let Some((oldest, _)) = scan(state, volume, Timestamp::default(), 1)?.pop()
    {
        delete(state, volume, &mut head, oldest)?;
        head.since = head.since.max(oldest);
    }
    put_head(state, volume, &head)
}

fn has_session(state: &dyn KvRead, volume: VolumeId, time: Timestamp) -> Result<bool, KvError> {
    let stored: Option<ChangeRecord> = record::read(state, "change", &key::change(volume, time))?;
    Ok(stored.is_some_and(|it| it.session.is_some()))
}

fn delete(
    state: &mut dyn Kv,
    volume: VolumeId,
    head: &mut LogHead,
    time: Timestamp,
) -> Result<(), KvError> {
    let key = key::change(volume, time);
    let bytes = state.get(&key)?.map_or(0, |value| key.len() + value.len());
    head.bytes = head.bytes.saturating_sub(bytes as u64);
    state.delete(&key)
}

/// Whether [`trim`] has work. It waits a further day, so that records go in batches.
pub(crate) fn needs_trim(
    state: &dyn KvRead,
    volume: VolumeId,
    now: Timestamp,
) -> Result<bool, KvError> {
    let Some(head) = active(state, volume)? else {
        return Ok(true);
    };
    let oldest = scan(state, volume, Timestamp::default(), 1)?.pop();
    let set_back = set_back_by(state, volume, &head)?;
    Ok(head.renewed + RETENTION < now
        || oldest
            .is_some_and(|(stamp, _)| logged_at(stamp, set_back) + RETENTION + RETENTION / 7 < now))
}

/// The stamp of the first record after the clock was last set back.
fn set_back_by(
    state: &dyn KvRead,
    volume: VolumeId,
    head: &LogHead,
) -> Result<Option<Timestamp>, KvError> {
    let start = match clock::generation_of(head.last) {
        0 => return Ok(None),
        generation => clock::in_generation(generation, Timestamp::default()),
    };
    Ok(scan(state, volume, start, 1)?.pop().map(|(stamp, _)| stamp))
}

/// The time from which a record ages. One from before the clock was set back ages from then.
fn logged_at(stamp: Timestamp, set_back: Option<Timestamp>) -> Timestamp {
    clock::time_of(stamp.max(set_back.unwrap_or_default()))
}

pub(super) fn trim(state: &mut dyn Kv, volume: VolumeId, now: Timestamp) -> Result<(), KvError> {
    let Some(mut head) = head(state, volume)? else {
        return Ok(());
    };
    head.is_on &= now <= head.renewed + RETENTION;
    let oldest = scan(state, volume, Timestamp::default(), TRIM_BATCH)?;
    let set_back = set_back_by(state, volume, &head)?;
    for (time, _) in &oldest {
        if !head.is_on || logged_at(*time, set_back) + RETENTION < now {
            delete(state, volume, &mut head, *time)?;
            head.since = head.since.max(*time);
        }
    }
    if !head.is_on && oldest.len() < TRIM_BATCH {
        return state.delete(&key::change_log(Kind::LogHead, volume));
    }
    put_head(state, volume, &head)
}

pub(crate) fn page(
    state: &dyn KvRead,
    volume: VolumeId,
    head: &LogHead,
    after: Timestamp,
) -> Result<FeedReply, KvError> {
    if !(head.since..=head.last).contains(&after) {
        return Ok(FeedReply::Gap);
    }
    let stored = scan(state, volume, after, PAGE_RECORDS)?;
    let (mut records, mut bytes) = (Vec::new(), 0);
    for (time, value) in &stored {
        if bytes >= PAGE_BYTES {
            break;
        }
        bytes += value.len();
        records.push((*time, ChangeRecord::from_stored(value)?));
    }
    let is_last = records.len() == stored.len() && stored.len() < PAGE_RECORDS;
    Ok(FeedReply::Records { records, is_last })
}

/// Logs a split. Returns the records with which each new region starts its own, empty logs.
pub(crate) fn split(state: &mut dyn Kv, split: &Split) -> Result<Vec<Pair>, KvError> {
    let change = LoggedChange::Split(split.cuts.iter().map(|(at, _)| *at).collect());
    let mut heads = Vec::new();
    for volume in volumes(state, usize::MAX)? {
        if !planted!("feed_split_unlogged") {
            append_to(
                state,
                volume,
                Timestamp::default(),
                &change,
                SessionId::CLUSTER,
            )?;
        }
        if let Some(head) = active(state, volume)?.filter(|_| !planted!("feed_log_not_inherited")) {
            let empty = LogHead {
                since: head.last,
                bytes: 0,
                recent: Vec::new(),
                ..head
            };
            heads.push((key::change_log(Kind::LogHead, volume), empty.to_stored()));
        }
    }
    Ok(heads)
}

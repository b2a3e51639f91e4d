//! Mirror locks, which allow one runner per mirror, and each mirror's lag.
//!
//! A lock's holder is replicated. Renewals live in the leader's memory, so a new leader grants every holder a full term.
//! A runner counts a shorter term from when it sent its request, and never uses a lock again after that has passed.

use alloc::collections::BTreeMap;
use core::time::Duration;

use polyfs_collections::SortedMap;
pub use polyfs_schema::mirror::{
    LockAction, MirrorEntry, MirrorInfo, MirrorKey, MirrorMode, MirrorRecord, MirrorReply,
    MirrorReport, MirrorRequest, MirrorUpdate, RunnerId,
};
use polyfs_schema::time::{Instant, Now, Timestamp};

use super::entry::Reply;

/// How long the master honours a lock after a renewal.
pub const LOCK_TERM: Duration = Duration::from_secs(10);
/// How long a runner relies on a renewal. The rest of the term lets its last operation finish.
pub const RUNNER_TERM: Duration = Duration::from_secs(8);
/// The time between renewals.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest target, host name or error.
pub const TEXT_BYTES_MAX: usize = 1024;
/// The size of the registry.
pub const MIRRORS_MAX: usize = 256;
/// Reports are replicated this often. After a failover, a dead runner's lag may be too high by as much.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The replicated records.
pub type MirrorTable = BTreeMap<MirrorKey, MirrorRecord>;

/// Applies a log entry. Any result but `Done` means that it had no effect.
pub(super) fn apply(table: &mut MirrorTable, entry: MirrorEntry) -> Reply {
    if table.get(&entry.key).and_then(|it| it.runner) != entry.expected {
        return Reply::InUse;
    }
    match entry.record {
        Some(record) if alias(table, &entry.key, &record).is_some() => return Reply::InUse,
        Some(record) => table.insert(entry.key, record),
        None => table.remove(&entry.key),
    };
    Reply::Done
}

/// A locked mirror of the same volume and target, under another name.
fn alias<'t>(
    table: &'t MirrorTable,
    key: &MirrorKey,
    record: &MirrorRecord,
) -> Option<(&'t MirrorKey, &'t MirrorRecord)> {
    let claim = |record: &MirrorRecord| record.runner.and(record.report.identity);
    let identity = claim(record)?;
    table.iter().find(|(other, it)| {
        *other != key && other.volume == key.volume && claim(it) == Some(identity)
    })
}

/// A runner's side of one attempt to take and keep a lock.
#[derive(Clone, Copy, Debug)]
pub struct Tenure {
    id: RunnerId,
    is_granted: bool,
    until: Instant,
}

impl Tenure {
    /// Starts an attempt. See [`RunnerId::local_lock`].
    #[must_use]
    pub fn new(local_lock: u128, now: Instant) -> Self {
        Self {
            id: RunnerId {
                local_lock,
                serial: now.0,
            },
            is_granted: false,
            until: now + RUNNER_TERM,
        }
    }

    /// The sender and the action of the next request.
    #[must_use]
    pub const fn request(&self) -> (RunnerId, LockAction) {
        (
            self.id,
            if self.is_granted {
                LockAction::Renew
            } else {
                LockAction::Acquire
            },
        )
    }

    /// Handles the response to a request that was sent at `sent`.
    pub fn on_reply(&mut self, now: Instant, sent: Instant, reply: &MirrorReply) {
        if *reply != MirrorReply::Done {
            self.until = self.until.min(now);
        } else if !self.is_over(now) {
            (self.is_granted, self.until) = (true, self.until.max(sent + RUNNER_TERM));
        }
    }

    /// Whether the runner may work.
    #[must_use]
    pub fn is_held(&self, now: Instant) -> bool {
        self.is_granted && !self.is_over(now)
    }

    /// Whether only a new tenure can get the lock.
    #[must_use]
    pub fn is_over(&self, now: Instant) -> bool {
        now >= self.until
    }
}

/// The master's next step for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Send this response.
    Respond(MirrorReply),
    /// Commit this entry, then decide again.
    Propose(MirrorEntry),
}

/// The renewals that one leadership has received.
#[derive(Debug)]
pub struct MirrorLocks {
    since: Instant,
    renewals: SortedMap<MirrorKey, (Instant, MirrorRecord)>,
}

impl MirrorLocks {
    /// Starts a leadership.
    #[must_use]
    pub const fn new(now: Now) -> Self {
        Self {
            since: now.mono,
            renewals: SortedMap::new(),
        }
    }

    /// Handles a request. A read index must have confirmed the leadership since it arrived.
    pub fn decide(&mut self, now: Now, table: &MirrorTable, request: &MirrorRequest) -> Decision {
        self.renewals
            .retain(|key, (at, _)| now.mono.since(*at) < LOCK_TERM || table.contains_key(key));
        match request {
            MirrorRequest::List => {
                let all = table.iter().map(|it| self.describe(now, it));
                Decision::Respond(MirrorReply::Mirrors(all.collect()))
            }
            MirrorRequest::Update(update) => self.update(now, table, update),
            MirrorRequest::Forget(key) => {
                match table.get_key_value(key).map(|it| self.describe(now, it)) {
                    None => Decision::Respond(MirrorReply::Done),
                    Some(info) => evict(info, None),
                }
            }
        }
    }

    fn update(&mut self, now: Now, table: &MirrorTable, update: &MirrorUpdate) -> Decision {
        let key = &update.key;
        if !fits(table, update) {
            return Decision::Respond(MirrorReply::TooLarge);
        }
        let old = table.get_key_value(key).map(|it| self.describe(now, it));
        let expected = old.as_ref().and_then(|it| it.record.runner);
        let mut record = updated(now, old.as_ref().map(|it| &it.record), update);
        let propose = |record| {
            Decision::Propose(MirrorEntry {
                key: key.clone(),
                expected,
                record,
            })
        };
        let is_holder = expected == Some(update.runner);
        match update.action {
            LockAction::Release | LockAction::Withdraw if !is_holder => {
                return Decision::Respond(MirrorReply::Done);
            }
            LockAction::Release | LockAction::Withdraw => {
                record.runner = None;
                let is_kept = update.action == LockAction::Release || record.synced.is_some();
                return propose(is_kept.then_some(record));
            }
            LockAction::Renew if !is_holder => return Decision::Respond(MirrorReply::Lost),
            LockAction::Acquire | LockAction::Renew => {}
        }
        let is_successor = expected.is_some_and(|it| {
            it.local_lock == update.runner.local_lock && it.serial <= update.runner.serial
        });
        if let Some(info) = old.filter(|it| it.is_running && !is_successor) {
            return Decision::Respond(MirrorReply::Locked(info));
        }
        if let Some(other) = alias(table, key, &record) {
            let info = self.describe(now, other);
            let unlocked = MirrorRecord {
                runner: None,
                ..info.record.clone()
            };
            return evict(info, Some(unlocked));
        }
        // An acquisition counts as a renewal before it commits, or the new lock would look expired.
        self.renewals
            .insert(key.clone(), (now.mono, record.clone()));
        match table.get(key) {
            Some(stored) if is_holder && !is_outdated(stored, &record) => {
                Decision::Respond(MirrorReply::Done)
            }
            Some(_) | None => propose(Some(record)),
        }
    }

    fn describe(&self, now: Now, (key, stored): (&MirrorKey, &MirrorRecord)) -> MirrorInfo {
        let renewal = self.renewals.get(key);
        let silence = now.mono.since(renewal.map_or(self.since, |(at, _)| *at));
        let latest = renewal
            .map(|(_, it)| it)
            .filter(|it| it.runner == stored.runner);
        let record = latest.unwrap_or(stored).clone();
        // The time between two punctual reports is not lag.
        let is_punctual = latest.is_some() && silence < 3 * RENEWAL_INTERVAL;
        let as_of = if is_punctual {
            record.reported
        } else if record.reported.is_far_after(now.wall) {
            record.reported + silence
        } else {
            now.wall
        };
        MirrorInfo {
            key: key.clone(),
            is_running: stored.runner.is_some() && silence < LOCK_TERM,
            lag_ms: record
                .synced
                .map(|at| u64::try_from(millis(as_of).saturating_sub(millis(at))).unwrap_or(0)),
            record,
        }
    }
}

/// Replaces a mirror's record, unless it is running.
fn evict(info: MirrorInfo, record: Option<MirrorRecord>) -> Decision {
    if info.is_running {
        return Decision::Respond(MirrorReply::Locked(info));
    }
    Decision::Propose(MirrorEntry {
        key: info.key,
        expected: info.record.runner,
        record,
    })
}

fn fits(table: &MirrorTable, MirrorUpdate { key, report, .. }: &MirrorUpdate) -> bool {
    let mut texts = [&key.volume, &key.target, &report.host]
        .into_iter()
        .chain(&report.error);
    texts.all(|text| text.len() <= TEXT_BYTES_MAX)
        && (table.len() < MIRRORS_MAX || table.contains_key(key))
}

fn updated(now: Now, old: Option<&MirrorRecord>, update: &MirrorUpdate) -> MirrorRecord {
    let mut report = update.report.clone();
    if let Some(old) = old {
        if report.mode == MirrorMode::Restore {
            report.mode = old.report.mode;
        }
        // A delayed renewal must not withdraw the claim.
        if old.runner == Some(update.runner) {
            report.identity = report.identity.or(old.report.identity);
        }
    }
    let synced = update.lag_ms.map(|lag| {
        let at = millis(now.wall).saturating_sub_unsigned(lag);
        Timestamp::default() + Duration::from_millis(u64::try_from(at).unwrap_or(0))
    });
    MirrorRecord {
        runner: Some(update.runner),
        report,
        reported: now.wall,
        synced: synced.or(old.and_then(|it| it.synced)),
    }
}

fn is_outdated(stored: &MirrorRecord, new: &MirrorRecord) -> bool {
    stored.report.identity != new.report.identity
        || stored.synced.is_some() != new.synced.is_some()
        || stored.reported.seconds.abs_diff(new.reported.seconds) >= SAVE_INTERVAL.as_secs()
}

fn millis(time: Timestamp) -> i64 {
    time.seconds
        .saturating_mul(1000)
        .saturating_add(i64::from(time.nanos / 1_000_000))
}

#[cfg(test)]
mod tests;

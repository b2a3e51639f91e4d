//! Holds a mirror's cluster-wide lock. Its renewals carry the lag that `polyfs status` shows.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use parking_lot::{Condvar, Mutex};
use polyfs_access::mirrors;
use polyfs_connect::cluster::ClusterAccess;
use polyfs_master::mirrors::{
    LOCK_TERM, LockAction, MIRRORS_MAX, MirrorInfo, MirrorKey, MirrorMode, MirrorRecord,
    MirrorReply, MirrorReport, MirrorRequest, MirrorUpdate, RENEWAL_INTERVAL, TEXT_BYTES_MAX,
    Tenure,
};
use polyfs_mirror::{Remote, identity};
use polyfs_net::runtime::Runtime as _;
use polyfs_schema::time::Instant;

use crate::config::host_name;
use crate::connection::Connection;

/// Long enough for a dead runner's lock to expire, with a failover in between.
const ACQUIRE_TIMEOUT: Duration = LOCK_TERM.saturating_mul(3);
const RELEASE_ATTEMPTS: usize = 3;

/// The lock. After an outage it is taken again, unless another runner has it by then. Dropping it releases it.
pub(crate) struct MirrorLock<'c> {
    connection: &'c Connection,
    target: Arc<dyn Remote>,
    holder: Arc<Mutex<Holder>>,
}

/// The state shared with the renewal task.
struct Holder {
    key: MirrorKey,
    tenure: Tenure,
    report: MirrorReport,
    synced: Option<Instant>,
    /// A mirror that never reached its target, perhaps a mistyped one, leaves no record.
    has_worked: bool,
    /// The record of the runner that last had the lock instead.
    rival: Option<MirrorRecord>,
    /// Why no further attempt is made.
    ended: Option<String>,
}

impl Holder {
    fn request(&self, now: Instant, action: LockAction) -> MirrorRequest {
        MirrorRequest::Update(MirrorUpdate {
            key: self.key.clone(),
            runner: self.tenure.request().0,
            action,
            report: self.report.clone(),
            lag_ms: self
                .synced
                .and_then(|at| now.since(at).as_millis().try_into().ok()),
        })
    }

    fn next_renewal(&mut self, now: Instant) -> Option<MirrorRequest> {
        if self.ended.is_some() {
            return None;
        }
        if self.tenure.is_over(now) {
            self.tenure = Tenure::new(self.tenure.request().0.local_lock, now);
        }
        Some(self.request(now, self.tenure.request().1))
    }

    fn on_reply(&mut self, now: Instant, sent: Instant, reply: MirrorReply) {
        self.tenure.on_reply(now, sent, &reply);
        match reply {
            // A record that changes proves a live runner. A dead one's lock is worth waiting for.
            MirrorReply::Locked(info)
                if self
                    .rival
                    .as_ref()
                    .is_some_and(|it| it.reported < info.record.reported) =>
            {
                self.ended = Some(already_running(&info));
            }
            MirrorReply::Locked(info) => self.rival = Some(info.record),
            MirrorReply::TooLarge => {
                self.ended = Some(format!(
                    "the target is longer than {TEXT_BYTES_MAX} bytes, or the cluster has {MIRRORS_MAX} mirrors; remove unused ones with --forget"
                ));
            }
            _ => self.rival = None,
        }
    }
}

impl<'c> MirrorLock<'c> {
    /// Waits for the lock. Fails within seconds if a live runner has it.
    pub(crate) fn acquire(
        connection: &'c Connection,
        key: MirrorKey,
        mode: MirrorMode,
        local_lock: u128,
        target: Arc<dyn Remote>,
    ) -> anyhow::Result<Self> {
        let access = connection.access();
        let holder = Arc::new(Mutex::new(Holder {
            key,
            report: MirrorReport {
                mode,
                host: host_name(),
                identity: read_identity(&*target),
                pending: 0,
                skipped: 0,
                error: None,
            },
            tenure: Tenure::new(local_lock, connection.now()),
            synced: None,
            has_worked: false,
            rival: None,
            ended: None,
        }));
        let replied = Arc::new(Condvar::new());
        access.runtime().spawn(renew(
            access.clone(),
            Arc::clone(&holder),
            Arc::clone(&replied),
        ));
        let (lock, deadline) = (
            Self {
                connection,
                target,
                holder,
            },
            connection.now() + ACQUIRE_TIMEOUT,
        );
        while !lock.is_held()? {
            ensure!(!connection.is_stopping(), "interrupted");
            ensure!(
                connection.now() < deadline,
                "cannot take the mirror's lock; run `polyfs status` for the cause"
            );
            replied.wait_for(&mut lock.holder.lock(), RENEWAL_INTERVAL / 10);
        }
        Ok(lock)
    }

    /// Whether the runner may work now. Fails once another runner has the lock.
    pub(crate) fn is_held(&self) -> anyhow::Result<bool> {
        let holder = self.holder.lock();
        if let Some(reason) = &holder.ended {
            bail!("{reason}");
        }
        Ok(holder.tenure.is_held(self.connection.now()))
    }

    /// A test for whether the current tenure has ended, even if a later one has begun.
    pub(crate) fn loss_detector(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let (holder, runtime) = (
            Arc::clone(&self.holder),
            self.connection.access().runtime().clone(),
        );
        let (id, _) = holder.lock().tenure.request();
        move || {
            let tenure = holder.lock().tenure;
            tenure.request().0 != id || !tenure.is_held(runtime.now().mono)
        }
    }

    /// Publishes the counts after a round that reached the target, which has an identity by now.
    pub(crate) fn report_counts(&self, pending: u64, skipped: u64) {
        let known = self.holder.lock().report.identity;
        let identity = known.or_else(|| read_identity(&*self.target));
        let mut holder = self.holder.lock();
        holder.has_worked = holder.report.mode != MirrorMode::Restore;
        (
            holder.report.identity,
            holder.report.pending,
            holder.report.skipped,
        ) = (identity, pending, skipped);
    }

    /// Publishes why the mirror is behind. Returns whether that is news.
    pub(crate) fn report_error(&self, mut error: Option<String>) -> bool {
        if let Some(text) = &mut error {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        }
        std::mem::replace(&mut self.holder.lock().report.error, error.clone()) != error
    }

    /// Publishes that the target has all changes from before `at`.
    pub(crate) fn report_synced(&self, at: Instant) {
        let mut holder = self.holder.lock();
        holder.synced = (holder.report.mode != MirrorMode::Restore).then_some(at);
    }
}

impl Drop for MirrorLock<'_> {
    fn drop(&mut self) {
        let mut holder = self.holder.lock();
        holder.ended = Some("the lock was released".into());
        let action = if holder.has_worked {
            LockAction::Release
        } else {
            LockAction::Withdraw
        };
        let request = holder.request(self.connection.now(), action);
        drop(holder);
        for _ in 0..RELEASE_ATTEMPTS {
            if self
                .connection
                .block_on(mirrors::request(self.connection.access(), request.clone()))
                .is_some()
            {
                break;
            }
        }
    }
}

/// The error for a mirror whose lock another runner holds.
pub(crate) fn already_running(info: &MirrorInfo) -> String {
    format!(
        "the mirror of volume {} to {} is already running on {}; stop it there first (a crashed runner's lock expires after {LOCK_TERM:?})",
        info.key.volume, info.key.target, info.record.report.host
    )
}

/// The first round reports any error.
fn read_identity(target: &dyn Remote) -> Option<u128> {
    let found = target.begin().and_then(|()| identity::read(target));
    target.end();
    Some(u128::from_be_bytes(found.ok()??.0))
}

async fn renew(access: ClusterAccess, holder: Arc<Mutex<Holder>>, replied: Arc<Condvar>) {
    let now = || access.runtime().now().mono;
    loop {
        let sent = now();
        let Some(request) = holder.lock().next_renewal(sent) else {
            return;
        };
        if let Some(reply) = mirrors::request(&access, request).await {
            holder.lock().on_reply(now(), sent, reply);
            replied.notify_all();
        }
        tokio::time::sleep((sent + RENEWAL_INTERVAL).since(now())).await;
    }
}

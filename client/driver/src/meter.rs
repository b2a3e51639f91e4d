//! Measures a mount's calls. It runs under the client's lock, so a call costs two readings of the clock and a few additions.

use std::time::Duration;

use futures::channel::oneshot;
use polyfs_access::metrics::{Clock, HELD_LOCKS_MAX, WANTED_LOCKS_MAX, label};
use polyfs_collections::SortedMap;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::metrics::{Histogram, Load, LockUse, MountSample, OPERATIONS};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, LockOwner, LockRange, Outcome, Reply};

use super::ClientHandle;

const READ: u8 = 8;
const LOCK_WAIT: u8 = 14;
/// A blocking lock call that has run this long counts as contended.
const CONTENDED_AFTER: Duration = Duration::from_millis(500);

/// A running call.
pub(super) struct Started {
    at: Instant,
    operation: u8,
    lock: Option<((Ino, LockOwner), LockRange)>,
}

/// Does nothing until [`start`].
#[derive(Default)]
pub(super) struct Meter {
    clock: Option<Clock>,
    latencies: [Histogram; OPERATIONS.len()],
    sample: MountSample,
    refused: SortedMap<(Ino, LockOwner), LockRange>,
    /// Dropped to end a wait in [`next_call`].
    awaits_call: Option<oneshot::Sender<()>>,
}

impl Meter {
    pub(super) fn wake_reporter(&mut self) {
        self.awaits_call = None;
    }

    pub(super) fn begin(&mut self, call: &Call) -> Option<Started> {
        self.wake_reporter();
        Some(Started {
            at: self.clock?(),
            operation: operation(call),
            lock: match *call {
                Call::SetLock {
                    ino, owner, lock, ..
                } => Some(((ino, owner), lock)),
                _ => None,
            },
        })
    }

    pub(super) fn end(&mut self, started: Option<Started>, outcome: &Outcome) {
        let (Some(started), Some(clock)) = (started, self.clock) else {
            return;
        };
        let (latency, sample) = (clock().since(started.at), &mut self.sample);
        self.latencies[usize::from(started.operation)].observe(latency);
        let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        let mut load = Load {
            operations: 1,
            latency_nanos: nanos,
            latency_max_nanos: nanos,
            ..Load::default()
        };
        match outcome {
            Ok(Reply::Data(data)) if started.operation == READ => {
                load.read_bytes = data.len() as u64
            }
            Ok(Reply::Written(bytes)) => load.written_bytes = u64::from(*bytes),
            Err(FsError::Io) => sample.io_errors += 1,
            Err(FsError::NoSpace | FsError::QuotaExceeded) => sample.space_errors += 1,
            // SQLite and others retry instead of blocking.
            Err(FsError::WouldBlock) if self.refused.len() < WANTED_LOCKS_MAX => {
                self.refused.extend(started.lock)
            }
            _ => {}
        }
        if started.operation != LOCK_WAIT {
            sample.recent.add(&load);
        }
    }
}

/// Measures the client's calls from now on.
pub fn start(client: &ClientHandle, clock: Clock) {
    client.0.inner().lock().meter.clock = Some(clock);
}

/// Waits until a call has begun since the last sample, or the mount has ended.
pub async fn next_call(client: &ClientHandle) {
    let (sender, called) = oneshot::channel();
    {
        let mut inner = client.0.inner().lock();
        if inner.over || !inner.waiting.is_empty() || inner.meter.sample.recent.operations > 0 {
            return;
        }
        inner.meter.awaits_call = Some(sender);
    }
    let _ = called.await;
}

/// Takes a sample, without the names of processes. `None` before [`start`] and after the unmount.
#[must_use]
pub fn sample(client: &ClientHandle) -> Option<(SessionId, MountSample)> {
    let write_losses = *client.0.losses().count.lock();
    let inner = &mut *client.0.inner().lock();
    let (meter, client) = (&mut inner.meter, &inner.client);
    let now = meter.clock.filter(|_| !inner.over)?();
    let recent = std::mem::take(&mut meter.sample.recent);
    meter.sample.total.add(&recent);
    let mut sample = MountSample {
        recent,
        latencies: (0..)
            .zip(meter.latencies)
            .filter(|(_, it)| it.count() > 0)
            .collect(),
        write_losses,
        ..meter.sample.clone()
    };
    let mut wanted = std::mem::take(&mut meter.refused);
    for started in inner
        .waiting
        .values()
        .filter_map(|(_, started)| started.as_ref())
    {
        let age = now.since(started.at);
        if started.operation != LOCK_WAIT {
            sample.oldest_operation_seconds = sample.oldest_operation_seconds.max(age.as_secs());
        } else if age >= CONTENDED_AFTER && wanted.len() < WANTED_LOCKS_MAX {
            wanted.extend(started.lock);
        }
    }
    let lock = |(ino, owner, range)| LockUse {
        ino,
        owner,
        range,
        command: String::new(),
    };
    sample.held = client.held_locks().take(HELD_LOCKS_MAX).map(lock).collect();
    for ((ino, owner), range) in wanted {
        sample
            .wanted
            .push((lock((ino, owner, range)), label(&client.last_path(ino))));
    }
    Some((client.session_id().unwrap_or(SessionId::CLUSTER), sample))
}

/// The call's index in [`OPERATIONS`].
const fn operation(call: &Call) -> u8 {
    match call {
        Call::Lookup { .. } => 0,
        Call::GetAttr { .. } | Call::Revalidate { .. } => 1,
        Call::SetAttr { .. } => 2,
        Call::Create { .. } | Call::Make { .. } | Call::Link { .. } => 3,
        Call::Unlink { .. } | Call::RemoveDir { .. } => 4,
        Call::Rename { .. } => 5,
        Call::Open { .. } | Call::OpenDir { .. } => 6,
        Call::Flush { .. } | Call::Release { .. } | Call::ReleaseDir { .. } => 7,
        Call::Read { .. } => READ,
        Call::Write { .. } => 9,
        Call::Sync { .. } => 10,
        Call::ReadDir { .. } => 11,
        Call::GetXattr { .. }
        | Call::ListXattr { .. }
        | Call::SetXattr { .. }
        | Call::RemoveXattr { .. } => 12,
        Call::SetLock { wait: false, .. } | Call::TestLock { .. } | Call::Unlock { .. } => 13,
        Call::SetLock { wait: true, .. } => LOCK_WAIT,
        Call::ReadLink { .. } | Call::StatFs | Call::Allocate { .. } | Call::Seek { .. } => 15,
    }
}

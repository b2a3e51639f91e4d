//! Reports each finished call to the log and to the readers of a trace.

use std::cell::LazyCell;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_client::diagnosis::{IoCause, Wait};
use polyfs_driver::ClientHandle;
use polyfs_schema::attr::Name;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Outcome, Reply};

use super::call::{Operation, TracedCall};
use super::cause::Cause;
use super::record::{CallRecord, micros, path_fields};
use super::subscribers::Subscribers;
use crate::process::proc_files;
use crate::protocol::convert::Numbers;
use crate::protocol::errno;

/// Its methods may take the client's lock.
pub(crate) struct Tracer {
    pub(super) client: ClientHandle,
    numbers: Numbers,
    pub(super) subscribers: Subscribers,
}

impl Tracer {
    pub(crate) fn new(client: ClientHandle, root: Ino) -> Self {
        Self {
            client,
            numbers: Numbers { root },
            subscribers: Subscribers::default(),
        }
    }

    pub(crate) fn begin(&self, tid: u32, operation: Operation) -> Arc<TracedCall> {
        Arc::new(TracedCall {
            tid,
            since: self.client.now(),
            operation,
            id: OnceLock::new(),
            waits: Mutex::default(),
        })
    }

    /// Reports the client's outcome. Call it before the reply, while the caller still exists.
    pub(crate) fn end(&self, call: &TracedCall, outcome: &Outcome) {
        let cause = matches!(outcome, Err(FsError::Io)).then(|| match call.id.get() {
            Some(id) => self.client.io_cause(*id, call.operation.ino).into(),
            None => Cause::Snapshot,
        });
        self.report(call, outcome, cause);
    }

    /// Reports that the adapter ends a call with EIO, and returns that error.
    pub(crate) fn fail(&self, call: &TracedCall, cause: Cause) -> FsError {
        self.report(call, &Err(FsError::Io), Some(cause));
        FsError::Io
    }

    /// As [`Self::fail`], for a request without a running call.
    pub(crate) fn refuse(&self, tid: u32, operation: Operation, cause: Cause) -> FsError {
        self.fail(&self.begin(tid, operation), cause)
    }

    fn report(&self, call: &TracedCall, outcome: &Outcome, cause: Option<Cause>) {
        if cause.is_none() && self.subscribers.is_empty() && !polyfs_log::enabled!(TRACE) {
            return;
        }
        let duration = self.client.now().since(call.since);
        let record = LazyCell::new(|| self.finished(call, duration, outcome, cause));
        if let Some(cause) = cause {
            // The log's rate limit applies to each message, so the cause belongs there, and the path does not.
            tracing::warn!(
                cause = cause.code(),
                operation = call.operation.name,
                path = record.path.as_deref(),
                pid = record.pid,
                process = record.process.as_deref(),
                "call failed with EIO: {cause}"
            );
        }
        polyfs_log::trace!(ino = record.inode.as_deref(), "{}", *record);
        self.subscribers
            .publish(duration, &|| CallRecord::clone(&record));
    }

    pub(super) fn wait_of(&self, call: &TracedCall) -> Option<Wait> {
        self.client.wait_of(*call.id.get()?, call.operation.ino)
    }

    /// The record of a call that has no outcome yet.
    pub(super) fn running(
        &self,
        call: &TracedCall,
        duration: Duration,
        wait: Option<Wait>,
    ) -> CallRecord {
        let (operation, time) = (&call.operation, self.client.wall_time());
        let (pid, process) = proc_files::pid_and_name(call.tid).unzip();
        let mut record = CallRecord {
            time_us: time.seconds * 1_000_000 + i64::from(time.nanos / 1000),
            pid: pid.unwrap_or(call.tid),
            process,
            operation: operation.name.into(),
            offset: operation.offset,
            duration_us: micros(duration),
            wait: wait.map(Into::into),
            ..CallRecord::default()
        };
        if let Some(ino) = operation.ino {
            let path = self.path(ino, operation.entry.as_ref());
            (record.path, record.path_base64) = path_fields(&path);
            record.inode = operation.entry.is_none().then(|| self.number(ino));
        }
        if let Some((dir, name)) = &operation.to {
            (record.to, record.to_base64) = path_fields(&self.path(*dir, Some(name)));
        }
        record
    }

    fn finished(
        &self,
        call: &TracedCall,
        duration: Duration,
        outcome: &Outcome,
        cause: Option<Cause>,
    ) -> CallRecord {
        let wait = match cause {
            Some(Cause::Client(IoCause::TimedOut(wait))) => Some(wait),
            _ => call.waits.lock().longest(),
        };
        let mut record = self.running(call, duration, wait);
        record.result = Some("ok".into());
        match outcome {
            Ok(Reply::Attr(attr) | Reply::Created(attr, _)) => {
                record.inode = Some(self.number(attr.ino))
            }
            Ok(Reply::Data(data)) => record.bytes = Some(data.len() as u64),
            Ok(Reply::Written(bytes)) => record.bytes = Some(u64::from(*bytes)),
            Ok(_) => {}
            Err(error) => record.result = Some(errno::name(*error)),
        }
        record.cause = cause.map(|it| it.code().into());
        record.message = cause.map(|it| it.to_string());
        record
    }

    /// The inode number as stat(2) shows it.
    fn number(&self, ino: Ino) -> String {
        self.numbers.number(ino).0.to_string()
    }

    fn path(&self, ino: Ino, entry: Option<&Name>) -> Vec<u8> {
        let path = self.client.last_path(ino);
        match (path.is_empty(), entry) {
            (true, None) => b".".to_vec(),
            (true, Some(name)) => name.clone(),
            (false, None) => path,
            (false, Some(name)) => [&path[..], name].join(&b'/'),
        }
    }
}

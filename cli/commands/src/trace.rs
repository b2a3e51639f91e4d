//! `polyfs trace`: prints a mount's calls until a signal or the unmount, and then a summary.

mod summary;
mod volume;

use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use polyfs_cli_support::{output, signals};
use polyfs_command_line::TraceArgs;
use polyfs_connect::executor;
use polyfs_fuse::trace::{CallRecord, Message, TraceError, TraceReader, TraceTarget};
use polyfs_schema::escape::escaped;
use polyfs_threads::unblock;
use serde_json::json;
use tokio::time::timeout;

use self::summary::Summary;

/// How long a mount that has just started may take to listen.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// After a signal, a paused mount or a blocked stdout delays each remaining step by at most this.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn run(args: &TraceArgs) -> anyhow::Result<()> {
    start(args).with_context(|| format!("cannot trace {}", args.mountpoint.display()))
}

fn start(args: &TraceArgs) -> anyhow::Result<()> {
    let trace = Arc::new(Trace {
        target: volume::find(&args.mountpoint)?,
        threshold: args.slower_than.unwrap_or_default(),
        json: args.json,
        summary: Mutex::default(),
        socket: Mutex::default(),
        is_stopping: AtomicBool::new(false),
    });
    let reader = trace.connect()?;
    executor::block_on(async move {
        let mut end = signals::listen()?;
        let shared = Arc::clone(&trace);
        let mut following = unblock(move || shared.follow(reader));
        let followed = tokio::select! {
            followed = &mut following => followed?,
            () = end.wait() => {
                trace.stop();
                timeout(SHUTDOWN_TIMEOUT, following).await.unwrap_or(Ok(Ok(())))?
            }
        };
        let printed = timeout(SHUTDOWN_TIMEOUT, unblock(move || trace.print_summary())).await;
        // An error message could block too.
        followed.and(printed.unwrap_or_else(|_| std::process::exit(1))?)
    })
}

/// Shared by the thread that prints and the one that handles signals.
struct Trace {
    target: TraceTarget,
    threshold: Duration,
    json: bool,
    summary: Mutex<Summary>,
    socket: Mutex<Option<UnixStream>>,
    is_stopping: AtomicBool,
}

impl Trace {
    fn connect(&self) -> Result<TraceReader, TraceError> {
        let began = Instant::now();
        loop {
            match self.target.connect(self.threshold) {
                Err(TraceError::NoSocket) if began.elapsed() < CONNECT_TIMEOUT => {
                    std::thread::sleep(RETRY_PAUSE)
                }
                result => return result,
            }
        }
    }

    fn follow(&self, first: TraceReader) -> anyhow::Result<()> {
        let mut next = Some(first);
        while let Some(mut reader) = next {
            *self.socket.lock() = Some(reader.socket().try_clone()?);
            if self.is_stopping.load(Ordering::SeqCst) {
                break;
            }
            let mountpoint = self.target.mountpoint().as_os_str().as_encoded_bytes();
            output::notice(&format!("tracing {}", escaped(mountpoint)));
            while let Some(message) = reader
                .receive()
                .context("unreadable message from the mount")?
            {
                if !self.print(&message)? {
                    return Ok(());
                }
            }
            next = self.reconnect()?;
        }
        Ok(())
    }

    /// Waits for the mount's next worker. Returns `None` if the trace is over.
    fn reconnect(&self) -> anyhow::Result<Option<TraceReader>> {
        let mut is_first = true;
        while !self.is_stopping.load(Ordering::SeqCst) {
            if !self.target.is_mounted() {
                output::notice("the filesystem was unmounted");
                break;
            }
            if std::mem::take(&mut is_first) {
                output::print(match self.json {
                    true => r#"{"event":"gap"}"#,
                    false => "gap: the mount's worker has ended; waiting for the next one",
                })?;
            }
            match self.target.connect(self.threshold) {
                Err(TraceError::NoSocket | TraceError::NoResponse) => {
                    std::thread::sleep(RETRY_PAUSE)
                }
                result => return Ok(Some(result?)),
            }
        }
        Ok(None)
    }

    /// Asks the mount to send what it has queued, and to close the connection.
    fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        if let Some(socket) = &*self.socket.lock() {
            let _already_closed = socket.shutdown(Shutdown::Write);
        }
    }

    /// Returns `false` if stdout was closed.
    fn print(&self, message: &Message) -> anyhow::Result<bool> {
        self.summary.lock().add(message);
        output::print_to_reader(&match (message, self.json) {
            (Message::Call(call), true) => call_json(call),
            (Message::Call(call), false) => {
                let time = jiff::Timestamp::from_microsecond(call.time_us).unwrap_or_default();
                format!("{time:.6} {call}")
            }
            (Message::Dropped(calls), true) => {
                json!({"event": "dropped", "calls": calls}).to_string()
            }
            (Message::Dropped(calls), false) => {
                format!("dropped {calls} calls: the output is read too slowly; try --slower-than")
            }
            _ => return Ok(true),
        })
    }

    fn print_summary(&self) -> anyhow::Result<()> {
        let summary = self.summary.lock();
        match self.json {
            true => output::print(&summary.json().to_string())?,
            false => output::notice(&summary.text()),
        }
        Ok(())
    }
}

fn call_json(call: &CallRecord) -> String {
    let mut line = json!(call);
    line["event"] = json!(call.result.as_ref().map_or("running", |_| "call"));
    if let Some(fields) = line.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    line.to_string()
}

//! Kernel requests in progress, and the client call that each one waits for.
//!
//! Reports a waiting caller's signals to the client, which decides whether they end the call. The kernel sends no INTERRUPT
//! for read-ahead, for direct I/O or for an exiting process, so a timer checks on those callers. It also ends the calls of
//! host tools, and of callers that this mount cannot see.
//! Under a keeper it also applies the crash rule to each call, and holds lock waits back during an upgrade.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fuser::RequestId;
use parking_lot::Mutex;
use polyfs_client::diagnosis::IoCause;
use polyfs_client::port::{CallId, Signal};
use polyfs_collections::SortedMap;
use polyfs_driver::{ClientHandle, CrashJournal as _, Done, SnapshotDir};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{CALL_DEADLINE, INTERRUPT_AFTER};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Outcome, Reply};
use polyfs_schema::volume::{MountTimeout, Setting};

use crate::calls::activity::Activity;
use crate::calls::fences::Fences;
use crate::calls::fill::{Continuity, FillMonitor};
use crate::process::caller::Caller;
use crate::process::host_tools::HostTool;
use crate::process::replayers::{self, Replayers};
use crate::process::signals::StopSignals;
use crate::process::{privileges, signals};
use crate::saved::journal;
use crate::saved::open_files::{OpenFiles, Verdict};
use crate::trace::CallSource;
use crate::trace::call::{Operation, TracedCall};
use crate::trace::cause::Cause;
use crate::trace::tracer::Tracer;

/// The snapshots' sessions are left to expire if closing them takes longer.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
const CLOSE_POLL: Duration = Duration::from_millis(2);
/// The least that `df` waits. It gets the last figures well before that, where there are any.
const MONITOR_WAIT: Duration = Duration::from_secs(5);
const CLOSERS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    Close,
    Sync,
    Other,
}

#[derive(Clone, Debug)]
struct Waiting {
    traced: Arc<TracedCall>,
    tid: u32,
    kind: Kind,
    /// `None` until the client has accepted the call.
    call: Option<CallId>,
    /// The kernel has sent INTERRUPT.
    interrupted: bool,
    is_lock_wait: bool,
    /// An upgrade has ended this lock wait, which is to be repeated.
    withdrawn: bool,
    /// It was reported as [`Signal::Impatient`].
    is_impatient: bool,
}

impl Waiting {
    fn accepts_eintr(&self) -> bool {
        match self.kind {
            Kind::Read => true,
            // The kernel ends a synchronous write with FSYNC. After EINTR the program would write the data again.
            Kind::Sync => signals::is_syncing(self.tid),
            // For a lock the kernel turns EINTR into ERESTARTSYS, which a thread without a signal sees as errno 512.
            Kind::Write | Kind::Close | Kind::Other => self.interrupted,
        }
    }

    fn signal(&self, stops: StopSignals) -> Signal {
        match (signals::pending(self.tid, stops), self.kind) {
            (Signal::Fatal, _) => Signal::Fatal,
            // No signal can reach it any more.
            (_, Kind::Close) if signals::is_exiting(self.tid) => Signal::Impatient,
            // An error in a page fault would raise SIGBUS.
            (Signal::Terminate, Kind::Read) if signals::is_reading(self.tid) => Signal::Terminate,
            (Signal::Terminate, Kind::Other)
                if self.interrupted && !signals::is_querying(self.tid) =>
            {
                Signal::Handled
            }
            (signal, Kind::Write | Kind::Close | Kind::Sync | Kind::Other) if self.interrupted => {
                signal
            }
            _ => Signal::Routine,
        }
    }

    /// Whether a caller that is not dying has waited as long as it may, on a mount without a timeout.
    fn is_overdue(&self, waited: Duration, is_default: bool) -> bool {
        if self.is_lock_wait || waited < MONITOR_WAIT {
            return false;
        }
        let is_long = waited >= CALL_DEADLINE;
        match HostTool::of(self.tid) {
            Some(tool) => tool == HostTool::Monitor || is_long,
            // An invisible caller may have been killed, or be exiting.
            None => {
                let may_be_dying = self.interrupted || self.kind == Kind::Close;
                is_long && is_default && may_be_dying && signals::status(self.tid).is_none()
            }
        }
    }
}

type HeldWaits = SortedMap<RequestId, (Caller, Call, Done)>;

/// Makes client calls that a signal can interrupt.
pub(crate) struct Requests {
    client: ClientHandle,
    snapshots: Arc<SnapshotDir>,
    waiting: Mutex<SortedMap<RequestId, Waiting>>,
    is_check_scheduled: AtomicBool,
    /// The latest threads whose close was given up. An exit goes on to close other files.
    closers: Mutex<VecDeque<u32>>,
    /// Set in a worker.
    files: OnceLock<Arc<OpenFiles>>,
    /// Holds the inodes of `.snapshots` in a mount without a keeper.
    unkept_files: OpenFiles,
    /// `Some` during an upgrade.
    held: Mutex<Option<HeldWaits>>,
    /// Lock waits that are held do not count.
    pub(crate) activity: Activity,
    pub(crate) fences: Arc<Fences>,
    pub(crate) fill: FillMonitor,
    pub(crate) tracer: Tracer,
    pub(crate) replayers: Replayers,
}

impl Requests {
    pub(crate) fn new(client: ClientHandle, root: Ino) -> std::io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            snapshots: SnapshotDir::new(&client, root),
            tracer: Tracer::new(client.clone(), root),
            client,
            unkept_files: OpenFiles::load(&journal::create()?, 0)?,
            waiting: Mutex::default(),
            is_check_scheduled: AtomicBool::new(false),
            closers: Mutex::default(),
            files: OnceLock::new(),
            held: Mutex::default(),
            activity: Activity::default(),
            fences: Fences::new(),
            fill: FillMonitor::default(),
            replayers: Replayers::default(),
        }))
    }

    /// Records open files and unsaved writes in `files` from now on.
    pub(crate) fn track(&self, files: Arc<OpenFiles>) {
        self.replayers
            .inherit(files.with_journal(journal::Journal::replayers));
        let files = Arc::clone(self.files.get_or_init(|| files));
        self.client.use_journal(files);
    }

    pub(crate) fn open_files(&self) -> &OpenFiles {
        self.files.get().map_or(&self.unkept_files, Arc::as_ref)
    }

    /// Blocks while it closes the sessions of `.snapshots`, which would delay the removal of the volume.
    pub(crate) fn close_snapshots(&self) {
        let deadline = self.client.now() + CLOSE_LIMIT;
        while !self.snapshots.close_sessions() && self.client.now() < deadline {
            std::thread::sleep(CLOSE_POLL);
        }
    }

    /// See [`OpenFiles::add_listing`].
    pub(crate) fn add_listing(&self, dir: Ino, handle: Handle) {
        if let Some(files) = self.files.get() {
            files.add_listing(dir, handle);
        }
    }

    /// See [`OpenFiles::admit_lock`].
    pub(crate) fn admit_lock(&self, handle: Handle) -> bool {
        self.files
            .get()
            .is_none_or(|files| files.admit_lock(handle))
    }

    /// Makes a call for a request. `done` may make the request's next call.
    pub(crate) fn call(
        self: &Arc<Self>,
        caller: Caller,
        call: Call,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        match privileges::prerequisite(&self.client, caller, &call) {
            Some(first) => self.call_after(caller, first, call, done),
            None => self.admit(caller, call, Box::new(done)),
        }
    }

    /// Makes `call` once `first` has succeeded.
    pub(crate) fn call_after(
        self: &Arc<Self>,
        caller: Caller,
        first: Call,
        call: Call,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let this = Arc::clone(self);
        let then = move |outcome: Outcome| match outcome {
            Ok(_) => this.admit(caller, call, Box::new(done)),
            Err(_) => done(outcome),
        };
        self.admit(caller, first, Box::new(then));
    }

    fn admit(self: &Arc<Self>, caller: Caller, mut call: Call, done: Done) {
        if self.replayers.is_own(caller.tid) && replayers::is_query(&call) {
            let step = self.activity.begin();
            let done = move |outcome| {
                done(outcome);
                drop(step);
            };
            return self.replayers.query(&self.client, call, Box::new(done));
        }
        if self.replayers.forbids(caller.tid, &call) {
            return done(Err(FsError::NotPermitted));
        }
        if self.fill.fences(&call, || Continuity::of(&self.client)) {
            return done(self.refuse(caller, &call, Cause::FillInterrupted));
        }
        let (Some(files), None) = (self.files.get(), SnapshotDir::subject(&call)) else {
            return self.submit(caller, call, done);
        };
        // The kernel then reads the source, which reopens a crashed worker's handle.
        if caller
            .context
            .copy_from
            .is_some_and(|source| files.is_inherited(source.handle))
        {
            return done(Err(FsError::Unsupported));
        }
        let crash = Cause::from(IoCause::PreviousWorker);
        match files.admit(&mut call) {
            Verdict::Pass => {
                let (files, opening) = (Arc::clone(files), OpenFiles::opening(&call));
                let record = move |outcome: Outcome| {
                    files.completed(opening, &outcome);
                    done(outcome);
                };
                self.submit(caller, call, Box::new(record));
            }
            Verdict::Fail => done(self.refuse(caller, &call, crash)),
            Verdict::Lose(ino) => {
                files.set_unsaved(ino, true);
                self.client.mark_lost(&[ino]);
                done(self.refuse(caller, &call, crash));
            }
            Verdict::PassAndFail => {
                let failure = self.refuse(caller, &call, crash);
                self.submit(caller, call, Box::new(move |_| done(failure)));
            }
            Verdict::Reopen(ino, old) => self.reopen((ino, old), caller, call, done),
        }
    }

    fn refuse(&self, caller: Caller, call: &Call, cause: Cause) -> Outcome {
        Err(self.tracer.refuse(caller.tid, Operation::of(call), cause))
    }

    /// Replaces a crashed worker's handle, then makes the call.
    fn reopen(self: &Arc<Self>, (ino, old): (Ino, Handle), caller: Caller, call: Call, done: Done) {
        let this = Arc::clone(self);
        let opened = move |outcome: Outcome| {
            let Ok(Reply::Opened(handle)) = outcome else {
                return done(this.refuse(caller, &call, IoCause::PreviousWorker.into()));
            };
            if this
                .files
                .get()
                .is_some_and(|files| files.reopened(old, handle))
            {
                return this.admit(caller, call, done);
            }
            let release = Call::Release {
                ino,
                handle,
                owner: None,
            };
            Arc::clone(&this).submit(
                caller,
                release,
                Box::new(move |_| this.admit(caller, call, done)),
            );
        };
        let flags = OpenFlags {
            read: true,
            ..OpenFlags::default()
        };
        self.submit(caller, Call::Open { ino, flags }, Box::new(opened));
    }

    /// Withdraws lock waits from the client and holds them, without a reply. Repeat it until the activity is idle.
    pub(crate) fn hold_lock_waits(&self) {
        self.held.lock().get_or_insert_default();
        let withdraw = |waiting: &mut Waiting| {
            waiting.withdrawn = waiting.is_lock_wait;
            waiting.call.filter(|_| waiting.is_lock_wait)
        };
        let calls: Vec<CallId> = self
            .waiting
            .lock()
            .values_mut()
            .filter_map(withdraw)
            .collect();
        for call in calls {
            self.client.interrupt(call, Signal::Routine);
        }
    }

    /// Whether an upgrade is waiting for requests to end.
    pub(crate) fn is_upgrading(&self) -> bool {
        self.held.lock().is_some()
    }

    pub(crate) fn release_lock_waits(self: &Arc<Self>) {
        let held = self.held.lock().take().unwrap_or_default();
        for (caller, call, done) in held.into_values() {
            self.submit(caller, call, done);
        }
    }

    fn submit(self: &Arc<Self>, caller: Caller, call: Call, done: Done) {
        let is_lock_wait = matches!(call, Call::SetLock { wait: true, .. });
        if is_lock_wait && let Some(held) = &mut *self.held.lock() {
            held.insert(caller.request, (caller, call, done));
            return;
        }
        let (step, repeat) = (
            self.activity.begin(),
            is_lock_wait.then(|| Box::new(call.clone())),
        );
        let kind = match call {
            Call::Read { .. } => Kind::Read,
            Call::Write { .. } => Kind::Write,
            Call::Flush { .. } => Kind::Close,
            Call::Sync { .. } => Kind::Sync,
            _ => Kind::Other,
        };
        let traced = self.tracer.begin(caller.tid, Operation::of(&call));
        let waiting = Waiting {
            traced: Arc::clone(&traced),
            tid: caller.tid,
            kind,
            call: None,
            interrupted: false,
            is_lock_wait,
            withdrawn: false,
            is_impatient: false,
        };
        self.waiting.lock().insert(caller.request, waiting);
        if !is_lock_wait {
            self.schedule_check();
        }
        let (requests, finished) = (Arc::clone(self), Arc::clone(&traced));
        let done = move |outcome: Outcome| {
            let _step = step;
            let waiting = requests.waiting.lock().remove(&caller.request);
            if let (Some(call), Err(FsError::Interrupted)) = (repeat, &outcome)
                && waiting
                    .as_ref()
                    .is_some_and(|waiting| waiting.withdrawn && !waiting.interrupted)
            {
                return requests.submit(caller, *call, done);
            }
            if let Err(error) = outcome {
                requests.fill.on_error(error);
            }
            done(match outcome {
                Err(FsError::Interrupted | FsError::Io)
                    if waiting.as_ref().is_some_and(|it| it.is_impatient) =>
                {
                    Err(requests.tracer.fail(&finished, Cause::Impatient))
                }
                Err(FsError::Interrupted)
                    if !waiting.as_ref().is_some_and(Waiting::accepts_eintr) =>
                {
                    Err(requests.tracer.fail(&finished, IoCause::Interrupted.into()))
                }
                outcome => {
                    requests.tracer.end(&finished, &outcome);
                    outcome
                }
            });
        };
        let id = match SnapshotDir::subject(&call) {
            Some(ino) => {
                let era = self.open_files().snapshot_of(ino);
                self.snapshots.call(era, call, Box::new(done))
            }
            None => self.client_for(caller, &call).call_tracked(
                caller.context,
                call,
                &traced.id,
                Box::new(done),
            ),
        };
        if let Some(waiting) = self.waiting.lock().get_mut(&caller.request) {
            // The entry may already belong to the request's next call, whose ID is higher.
            waiting.call = waiting.call.max(Some(id));
        }
        if kind == Kind::Close {
            self.hurry_exit(caller);
        }
    }

    /// The client, for a call that it may have to attribute to the caller's program.
    fn client_for(&self, caller: Caller, call: &Call) -> Cow<'_, ClientHandle> {
        let is_needed = polyfs_client::needs_program(call);
        match is_needed.then(|| self.fences.programs.of_thread(caller.tid)) {
            Some(Some(program)) => Cow::Owned(self.client.with_program(program)),
            Some(None) | None => Cow::Borrowed(&self.client),
        }
    }

    /// Makes the client follow this machine's programs, from where the last worker left off.
    pub(crate) fn follow_programs(&self) {
        let journal = self
            .files
            .get()
            .map(|files| self.fences.files.get_or_init(|| Arc::clone(files)));
        let facts = journal.map(|files| files.with_journal(|journal| journal.facts()));
        let host = Arc::<Fences>::clone(&self.fences);
        self.client.set_host(host, facts.unwrap_or_default());
    }

    /// The kernel sent INTERRUPT for a request.
    pub(crate) fn interrupt(&self, request: RequestId) {
        let held = self
            .held
            .lock()
            .as_mut()
            .and_then(|held| held.remove(&request));
        if let Some((_, _, done)) = held {
            return done(Err(FsError::Interrupted));
        }
        let waiting = self.waiting.lock().get_mut(&request).map(|waiting| {
            waiting.interrupted = true;
            waiting.clone()
        });
        if let Some(waiting) = waiting {
            self.report(request, &waiting);
        }
    }

    fn report(&self, request: RequestId, waiting: &Waiting) {
        let Some(call) = waiting.call else {
            return;
        };
        let waited = self.client.now().since(waiting.traced.since);
        let is_default = self.client.follows_volume_timeout()
            && self.client.volume_settings().timeout() == MountTimeout::DEFAULT;
        let is_overdue = self.client.timeout().is_none() && waiting.is_overdue(waited, is_default);
        // The kernel reports the signals of these callers.
        if waiting.kind == Kind::Other && !waiting.interrupted && !is_overdue {
            return;
        }
        let signal = match waiting.signal(self.stop_signals()) {
            Signal::Fatal => Signal::Fatal,
            _ if is_overdue => Signal::Impatient,
            signal => signal,
        };
        if let Some(entry) = self.waiting.lock().get_mut(&request) {
            entry.is_impatient = signal == Signal::Impatient;
        }
        if waiting.kind == Kind::Close && matches!(signal, Signal::Fatal | Signal::Impatient) {
            let mut closers = self.closers.lock();
            closers.retain(|tid| *tid != waiting.tid);
            closers.push_front(waiting.tid);
            closers.truncate(CLOSERS_MAX);
        }
        self.snapshots.interrupt(call, signal);
    }

    /// Checks on a close at once if its thread has been exiting, since the timer would take a second for each file.
    fn hurry_exit(self: &Arc<Self>, caller: Caller) {
        if !self.closers.lock().contains(&caller.tid) {
            return;
        }
        let waiting = self.waiting.lock().get(&caller.request).cloned();
        if let Some(waiting) = waiting {
            let this = Arc::clone(self);
            polyfs_threads::SHARED.run(Box::new(move || this.report(caller.request, &waiting)));
        }
    }

    fn stop_signals(&self) -> StopSignals {
        let is_exclusive = self.client.volume_settings().has(Setting::Exclusive);
        match is_exclusive && self.client.timeout().is_none() {
            true => StopSignals::DATABASE,
            false => StopSignals::ALL,
        }
    }

    fn schedule_check(self: &Arc<Self>) {
        if !self.is_check_scheduled.swap(true, Ordering::SeqCst) {
            let this = Arc::clone(self);
            self.client
                .after(INTERRUPT_AFTER, Box::new(move || this.check_callers()));
        }
    }

    /// The callers that the kernel may not interrupt.
    fn watched_callers(&self) -> Vec<(RequestId, Waiting)> {
        let all = self.waiting.lock();
        let watched = all
            .iter()
            .filter(|(_, it)| !it.is_lock_wait && !it.interrupted);
        watched
            .map(|(request, it)| (*request, it.clone()))
            .collect()
    }

    /// Reports their signals from another thread, because reading a process's files in /proc can block.
    fn check_callers(self: Arc<Self>) {
        self.is_check_scheduled.store(false, Ordering::SeqCst);
        if self.watched_callers().is_empty() || self.is_check_scheduled.swap(true, Ordering::SeqCst)
        {
            return;
        }
        polyfs_threads::SHARED.run(Box::new(move || {
            for (request, waiting) in self.watched_callers() {
                self.report(request, &waiting);
            }
            self.is_check_scheduled.store(false, Ordering::SeqCst);
            self.schedule_check();
        }));
    }
}

impl CallSource for Requests {
    fn tracer(&self) -> &Tracer {
        &self.tracer
    }

    fn running(&self) -> Vec<Arc<TracedCall>> {
        let waiting = self.waiting.lock();
        waiting.values().map(|it| Arc::clone(&it.traced)).collect()
    }
}

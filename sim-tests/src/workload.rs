//! What a mount does all day, and what is noted of it.
//!
//! Owns the driving of one client and what its history may claim. A write is only promised to survive a power cut once
//! it was synced (fsync(2)), and the reference filesystem loses nothing; so here a change of data and the sync after it
//! are one call that ends when the sync has succeeded, and nothing else is under way meanwhile that could see it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::join_all;
use parking_lot::Mutex;
use polyfs_driver::ClientHandle;
use polyfs_model::calls;
use polyfs_model::generate::Workload;
use polyfs_model::history::{ClientId, Event, History, Kind};
use polyfs_net::Runtime;
use polyfs_runtime_sim::true_time;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Cookie, Ino, Place};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, CallContext, Handle, OpenFlags, Outcome, Reply};
use rand::{Rng, RngExt as _};

/// Calls under way at a time, at most.
const TOGETHER_MAX: u32 = 4;
/// Names looked up in each directory at the end: those of the generator, and some nobody used.
const NAMES: u32 = 8;
/// Bytes read back at a time.
const READ_BYTES: u32 = 64 << 10;

/// What all mounts of a run did. Clones are the same notes.
#[derive(Clone, Default)]
pub struct Notes(Arc<Mutex<Noted>>);

#[derive(Default)]
struct Noted {
    history: History,
    /// Where directories are cut, and after which step of the history that was.
    cuts: BTreeMap<Place, u64>,
    mounts: BTreeMap<ClientId, Seat>,
    /// The newest mount of each seat, and what it has open.
    seats: BTreeMap<Seat, (ClientId, BTreeMap<Handle, Ino>)>,
    ended: usize,
    /// The calls that each living mount waits for.
    under_way: BTreeMap<Seat, BTreeSet<usize>>,
    /// Calls of each seat that were answered, with whatever.
    answered: BTreeMap<Seat, usize>,
    /// Mounts whose sessions have ended, and the calls that were under way then.
    forgotten: BTreeMap<ClientId, BTreeSet<usize>>,
    /// Those of them that may not have heard of it yet.
    unaware: BTreeMap<Seat, ClientId>,
    failures: Vec<Failure>,
    times: Times,
    /// The volume defers metadata, so a mount that dies may lose its last changes.
    is_deferred: bool,
}

/// When each call was made and answered, by its number.
pub(crate) type Times = BTreeMap<usize, (Duration, Option<Duration>)>;

/// A place in the world where one mount after the other works.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seat(pub u32);

/// A call that failed with EIO: it may have happened, or may still.
#[derive(Clone, Debug)]
pub struct Failure {
    /// Whose.
    pub client: ClientId,
    /// Where that mount is.
    pub seat: Seat,
    /// Which, in short.
    pub call: String,
    /// When it was made, by the machine's own clock.
    pub made: Instant,
    /// How long it took.
    pub took: Duration,
    /// The mount has said before that changes of this inode are lost (P8).
    pub was_lost: bool,
    /// Its session ended while it was under way: nobody can tell any more what became of it (P6).
    pub was_forgotten: bool,
}

impl Notes {
    /// Declares that the volume defers metadata.
    pub(crate) fn defer_metadata(&self) {
        self.0.lock().is_deferred = true;
    }

    /// A mount has discarded its deferred changes `count` times so far.
    fn discarded(&self, client: ClientId, count: u64) {
        let history = &mut self.0.lock().history;
        let known = history
            .tail_losses()
            .iter()
            .filter(|loss| loss.client == client);
        if count > known.count() as u64 {
            history.may_lose_tail(client, false);
        }
    }

    /// A new mount in a seat, after the one before there has died: its descriptors are gone, as if they had been closed.
    #[must_use]
    pub fn mount(&self, seat: Seat) -> ClientId {
        let mut noted = self.0.lock();
        if let Some((dead, open)) = noted.seats.remove(&seat) {
            for (handle, ino) in open {
                let owner = None;
                let event = noted
                    .history
                    .invoke(dead, Call::Release { ino, handle, owner });
                noted.history.end(event, Ok(Reply::Done));
            }
            if noted.is_deferred {
                noted.history.may_lose_tail(dead, true);
            }
        }
        noted.under_way.remove(&seat);
        let id = ClientId(
            noted
                .mounts
                .last_key_value()
                .map_or(1, |(last, _)| last.0 + 1),
        );
        noted.mounts.insert(id, seat);
        noted.seats.insert(seat, (id, BTreeMap::new()));
        id
    }

    /// Calls whose outcome is known.
    #[must_use]
    pub fn ended(&self) -> usize {
        self.0.lock().ended
    }

    /// The calls that each living mount waits for, by number.
    #[must_use]
    pub fn under_way(&self) -> BTreeMap<Seat, BTreeSet<usize>> {
        self.0.lock().under_way.clone()
    }

    /// How many calls of each seat were answered.
    #[must_use]
    pub fn answered(&self) -> BTreeMap<Seat, usize> {
        self.0.lock().answered.clone()
    }

    /// All that was noted.
    #[must_use]
    pub fn history(&self) -> History {
        let noted = self.0.lock();
        let mut history = noted.history.clone();
        // The last mount of each seat dies in the final power cut.
        for (last, _) in noted.seats.values().filter(|_| noted.is_deferred) {
            history.may_lose_tail(*last, true);
        }
        for (at, step) in &noted.cuts {
            history.cut_after(*step, *at);
        }
        history
    }

    /// A meta region begins inside a bucket, at these places; when `since` was given none of them did. Returns what to give
    /// next time.
    pub(crate) fn note_cuts(&self, places: impl Iterator<Item = Place>, since: u64) -> u64 {
        let mut noted = self.0.lock();
        for at in places {
            noted.cuts.entry(at).or_insert(since);
        }
        noted.history.step()
    }

    /// Calls that failed with EIO.
    #[must_use]
    pub fn failures(&self) -> Vec<Failure> {
        self.0.lock().failures.clone()
    }

    /// When each call that a seat waits for began, and whether it is a read.
    pub(crate) fn pending(&self, seat: Seat) -> Vec<(Duration, bool)> {
        let noted = self.0.lock();
        let is_read = |call: usize| matches!(noted.history.events()[call].call, Call::Read { .. });
        let calls = noted.under_way.get(&seat).into_iter().flatten();
        calls.map(|it| (noted.times[it].0, is_read(*it))).collect()
    }

    pub(crate) fn times(&self) -> Times {
        self.0.lock().times.clone()
    }

    /// Where a mount is or was.
    pub(crate) fn seat_of(&self, client: ClientId) -> Seat {
        self.0.lock().mounts[&client]
    }

    fn invoke(&self, client: ClientId, call: Call) -> usize {
        self.0.lock().history.invoke(client, call)
    }

    /// The mount in a seat was out of reach for longer than its session lasts: unlinked files that it has open may be gone.
    pub fn forget(&self, seat: Seat) {
        let mut noted = self.0.lock();
        let calls = noted.under_way.get(&seat).cloned();
        if let Some((client, _)) = noted.seats.get(&seat) {
            let client = *client;
            let forgotten = noted.forgotten.entry(client).or_default();
            forgotten.extend(calls.unwrap_or_default());
            noted.unaware.insert(seat, client);
        }
    }

    /// By now it has heard of that: later calls are made under its next session.
    pub fn is_back(&self, seat: Seat) {
        self.0.lock().unaware.remove(&seat);
    }

    /// Whether an outcome says no more than that a mount has lost its session: the last name of a file that it had open was
    /// removed meanwhile, and then the file itself. Such a call changed nothing, unless it was made before: then nobody can
    /// tell any more.
    fn says_forgotten(&self, client: ClientId, event: usize, outcome: &Outcome) -> bool {
        let mut noted = self.0.lock();
        let is_gone = match outcome {
            Err(FsError::Stale) => true,
            Err(FsError::NotFound) => !is_by_name(&noted.history.events()[event].call),
            _ => false,
        };
        let Some(before) = noted.forgotten.get(&client).filter(|_| is_gone) else {
            return false;
        };
        if !before.contains(&event) {
            noted.history.changed_nothing(event);
        }
        true
    }

    fn asks(&self, seat: Seat, event: usize) {
        let mut noted = self.0.lock();
        noted.under_way.entry(seat).or_default().insert(event);
        noted.times.insert(event, (true_time(), None));
        if let Some(client) = noted.unaware.get(&seat).copied() {
            noted.forgotten.entry(client).or_default().insert(event);
        }
    }

    fn has_answer(&self, seat: Seat, event: usize) {
        let mut noted = self.0.lock();
        noted.under_way.entry(seat).or_default().remove(&event);
        noted.times.entry(event).or_default().1 = Some(true_time());
        *noted.answered.entry(seat).or_default() += 1;
    }

    fn lost(&self, client: ClientId, ino: Ino) {
        self.0.lock().history.lost(client, ino);
    }

    /// What it asked for may still happen: the history has no end of it.
    fn fail(&self, seat: Seat, event: usize, made: Instant, took: Duration) {
        let mut noted = self.0.lock();
        let events = noted.history.events();
        let Event { client, call, .. } = &events[event];
        let lost = |before: &Event| {
            before.kind == Kind::Lost
                && before.client == *client
                && matches!((&before.call, is_on_content(call)),
                    (Call::Sync { ino, .. }, Some(of)) if *ino == of)
        };
        let failure = Failure {
            client: *client,
            seat,
            call: format!("{call:?}").chars().take(120).collect(),
            made,
            took,
            was_lost: events.iter().any(lost)
                || noted
                    .history
                    .tail_losses()
                    .iter()
                    .any(|loss| loss.client == *client),
            was_forgotten: noted
                .forgotten
                .get(client)
                .is_some_and(|calls| calls.contains(&event)),
        };
        noted.failures.push(failure);
    }

    fn end(&self, seat: Seat, event: usize, outcome: Outcome) {
        let mut noted = self.0.lock();
        let change = match (&noted.history.events()[event].call, &outcome) {
            (Call::Open { ino, .. }, Ok(Reply::Opened(handle))) => Some((*handle, Some(*ino))),
            (_, Ok(Reply::Created(attr, handle))) => Some((*handle, Some(attr.ino))),
            (Call::Release { handle, .. }, _) => Some((*handle, None)),
            _ => None,
        };
        if let (Some((handle, ino)), Some((_, open))) = (change, noted.seats.get_mut(&seat)) {
            match ino {
                Some(ino) => drop(open.insert(handle, ino)),
                None => drop(open.remove(&handle)),
            }
        }
        noted.history.end(event, outcome);
        noted.ended += 1;
    }
}

/// One mount at work. When its machine dies, what it had under way has an outcome that nobody learns.
pub struct User<R> {
    runtime: R,
    /// The client's own callback holds it weakly.
    client: Arc<ClientHandle>,
    seat: Seat,
    id: ClientId,
    notes: Notes,
}

impl<R: Runtime> User<R> {
    /// The user of a mount that was just made.
    #[must_use]
    pub fn new(runtime: R, client: ClientHandle, seat: Seat, notes: &Notes) -> Self {
        let id = notes.mount(seat);
        let (client, of_lost) = (Arc::new(client), notes.clone());
        let deferring = notes.0.lock().is_deferred.then(|| Arc::downgrade(&client));
        client.on_lost(Box::new(move |ino| {
            if let Some(client) = deferring.as_ref().and_then(Weak::upgrade) {
                of_lost.discarded(id, client.deferred_stats().losses);
            }
            of_lost.lost(id, ino);
        }));
        // Other mounts may have read the file with only a part of the writes that are saved late.
        let of_late = notes.clone();
        client.on_late(Box::new(move |ino| of_late.lost(id, ino)));
        Self {
            runtime,
            client,
            seat,
            id,
            notes: notes.clone(),
        }
    }

    /// Makes random calls for as long as the machine lives.
    pub async fn work(&self, mut workload: Workload, random: &mut impl Rng) {
        let mut links = BTreeSet::new();
        loop {
            let mut together = Vec::new();
            let mut alone = None;
            for _ in 0..random.random_range(1..=TOGETHER_MAX) {
                let call = workload.next(random);
                if is_of_locks(&call)
                    || is_on_content(&call).is_some_and(|ino| links.contains(&ino))
                {
                    continue;
                }
                if must_be_alone(&call) {
                    alone = Some(call);
                    break;
                }
                together.push(call);
            }
            let calls = together.into_iter().map(|call| async {
                let outcome = self.call(call.clone()).await;
                (call, outcome)
            });
            for (call, outcome) in join_all(calls).await {
                workload.learn(&call, &outcome);
                links.extend(symlink(&outcome));
            }
            if let Some(call) = alone {
                let outcome = self.change(call.clone()).await;
                workload.learn(&call, &outcome);
                links.extend(symlink(&outcome));
            }
            let pause = random.random_range(0..120);
            self.runtime.sleep(Duration::from_millis(pause)).await;
        }
    }

    /// The directory for files of which the history does not tell: random calls never look into it.
    pub(crate) async fn aside(&self, dir: Ino) -> Ino {
        let name = || b"aside".to_vec();
        loop {
            let found = self.call(Call::Lookup { dir, name: name() }).await;
            if let Ok(Reply::Attr(attr)) = found {
                return attr.ino;
            }
            let (name, new) = (name(), crate::file::new(FileKind::Directory));
            self.call(Call::Make { dir, name, new }).await.ok();
            self.runtime.sleep(Duration::from_millis(10)).await;
        }
    }

    /// Reads back everything that has a name, and what has none: lost entries show as names not found.
    pub async fn read_back(&self, root: Ino) {
        let (mut seen, mut dirs) = (BTreeSet::from([root]), vec![root]);
        while let Some(dir) = dirs.pop() {
            self.list(dir).await;
            for name in 0..NAMES {
                let name = format!("n{name}").into_bytes();
                let found = self.call(Call::Lookup { dir, name }).await;
                let Ok(Reply::Attr(attr)) = found else {
                    continue;
                };
                if seen.insert(attr.ino) {
                    match attr.kind {
                        FileKind::Directory => dirs.push(attr.ino),
                        _ => self.read_inode(&attr).await,
                    }
                }
            }
        }
    }

    async fn list(&self, ino: Ino) {
        let opened = self.call(Call::OpenDir { ino }).await;
        let Ok(Reply::Opened(handle)) = opened else {
            return;
        };
        let (cookie, limit) = (Cookie::START, 1000);
        self.call(Call::ReadDir {
            ino,
            handle,
            cookie,
            limit,
            plus: true,
        })
        .await
        .ok();
        self.call(Call::ReleaseDir { handle }).await.ok();
    }

    async fn read_inode(&self, attr: &Attr) {
        let ino = attr.ino;
        self.call(Call::GetAttr { ino }).await.ok();
        self.call(Call::ListXattr { ino }).await.ok();
        let name = b"user.x".to_vec();
        self.call(Call::GetXattr { ino, name }).await.ok();
        if attr.kind == FileKind::Symlink {
            self.call(Call::ReadLink { ino }).await.ok();
            return;
        }
        let flags = OpenFlags {
            read: true,
            ..OpenFlags::default()
        };
        let opened = self.call(Call::Open { ino, flags }).await;
        let Ok(Reply::Opened(handle)) = opened else {
            return;
        };
        let mut offset = 0;
        // Once past the end, to see that it is the end.
        while offset <= attr.size {
            let size = READ_BYTES;
            self.call(calls::read((ino, handle), offset, size))
                .await
                .ok();
            offset += u64::from(READ_BYTES);
        }
        let owner = None;
        self.call(Call::Release { ino, handle, owner }).await.ok();
    }

    /// A call, noted.
    pub(crate) async fn call(&self, call: Call) -> Outcome {
        let event = self.notes.invoke(self.id, call.clone());
        let outcome = self.asked(event, call).await;
        if !is_unknown(&outcome) && !self.notes.says_forgotten(self.id, event, &outcome) {
            self.notes.end(self.seat, event, outcome.clone());
        }
        outcome
    }

    /// A change of data: it has ended when it is synced.
    pub(crate) async fn change(&self, call: Call) -> Outcome {
        let event = self.notes.invoke(self.id, call.clone());
        let outcome = self.asked(event, call.clone()).await;
        if is_unknown(&outcome) || self.notes.says_forgotten(self.id, event, &outcome) {
            return outcome;
        }
        if let (Ok(reply), Some(ino)) = (&outcome, changed(&call, &outcome)) {
            let data_only = matches!(reply, Reply::Written(_));
            let sync = Call::Sync {
                ino,
                handle: None,
                data_only,
            };
            if self.call(sync).await.is_err() {
                return outcome;
            }
        }
        self.notes.end(self.seat, event, outcome.clone());
        outcome
    }

    async fn asked(&self, event: usize, call: Call) -> Outcome {
        let made = self.runtime.now().mono;
        self.notes.asks(self.seat, event);
        let outcome = ask(&self.client, call).await;
        self.notes.has_answer(self.seat, event);
        if is_unknown(&outcome) {
            let took = self.runtime.now().mono.since(made);
            self.notes.fail(self.seat, event, made, took);
        }
        outcome
    }
}

/// Makes a call and waits for its end.
pub(crate) async fn ask(client: &ClientHandle, call: Call) -> Outcome {
    ask_with(client, CallContext::default(), call).await
}

/// [`ask`] with a context.
pub(crate) async fn ask_with(client: &ClientHandle, context: CallContext, call: Call) -> Outcome {
    let (done, wait) = oneshot::channel();
    let answer = move |outcome| drop(done.send(outcome));
    client.call_with(context, call, Box::new(answer));
    match wait.await {
        Ok(outcome) => outcome,
        // The process is ending; so is this task.
        Err(oneshot::Canceled) => std::future::pending().await,
    }
}

/// Whether nobody knows what became of a call.
fn is_unknown(outcome: &Outcome) -> bool {
    matches!(outcome, Err(FsError::Io))
}

/// Whether a call looks for a name, which may not be there.
fn is_by_name(call: &Call) -> bool {
    matches!(
        call,
        Call::Lookup { .. }
            | Call::Create { .. }
            | Call::Make { .. }
            | Call::Link { .. }
            | Call::Unlink { .. }
            | Call::RemoveDir { .. }
            | Call::Rename { .. }
    )
}

/// The locks of a mount that died end some time after; the reference knows no such end yet.
fn is_of_locks(call: &Call) -> bool {
    matches!(call, Call::SetLock { .. } | Call::Unlock { .. })
}

/// The inode whose content a call is about: never a symbolic link, since a kernel follows those itself.
fn is_on_content(call: &Call) -> Option<Ino> {
    match call {
        Call::Write { ino, .. }
        | Call::Read { ino, .. }
        | Call::Allocate { ino, .. }
        | Call::Open { ino, .. }
        | Call::Sync { ino, .. } => Some(*ino),
        Call::SetAttr { ino, size, .. } => size.map(|_| *ino),
        _ => None,
    }
}

/// The symbolic link that an outcome shows.
fn symlink(outcome: &Outcome) -> Option<Ino> {
    match outcome {
        Ok(Reply::Attr(attr) | Reply::Created(attr, _)) => {
            (attr.kind == FileKind::Symlink).then_some(attr.ino)
        }
        _ => None,
    }
}

/// Whether nothing else may be under way: it changes data, or ends a descriptor that others use.
fn must_be_alone(call: &Call) -> bool {
    match call {
        Call::Write { .. } | Call::Allocate { .. } | Call::Release { .. } => true,
        Call::SetAttr { size, .. } => size.is_some(),
        Call::Open { flags, .. } | Call::Create { flags, .. } => flags.truncate,
        _ => false,
    }
}

/// The inode whose data a successful call may have changed.
fn changed(call: &Call, outcome: &Outcome) -> Option<Ino> {
    match (call, outcome) {
        (_, Ok(Reply::Created(attr, _))) => Some(attr.ino),
        (
            Call::Write { ino, .. }
            | Call::Allocate { ino, .. }
            | Call::SetAttr { ino, .. }
            | Call::Open { ino, .. },
            _,
        ) => Some(*ino),
        _ => None,
    }
}

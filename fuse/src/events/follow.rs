//! Reads the volume's change logs, and passes the steps of their notices to the replaying thread.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use polyfs_change_feed::notices::{Follower, Notice, Positions};
use polyfs_driver::notify::{self, Following};
use polyfs_schema::error::FsError;
use polyfs_schema::feed::News;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, CallContext, Outcome, Reply};
use thiserror::Error;

use super::Events;
use super::plan::Planner;
use super::replay::Failure;
use super::replayer::{Job, Replayer};

/// The pause after a round, which bounds the load that a busy volume causes.
const ROUND_PAUSE: Duration = Duration::from_millis(150);
/// A round begins this long after its news, so that it finds both halves of a rename across regions.
const NEWS_DELAY: Duration = Duration::from_millis(50);
/// The pause before a retry doubles between these.
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(3);
/// The replaying thread keeps the mount open for the steps of so many notices.
const BATCH_NOTICES: usize = 64;
/// A notice whose directory has moved waits for the record of that, for so many rounds and up to so many other notices.
const ATTEMPTS_MAX: u32 = 10;
const QUEUE_MAX: usize = 50_000;
/// A longer time without progress is logged.
const STALL: Duration = Duration::from_secs(60);

/// Why a mount cannot raise events.
#[derive(Debug, Error)]
pub(super) enum Unsupported {
    #[error("the mount is read-only, so its kernel refuses the calls that raise them")]
    ReadOnly,
    #[error("/proc is not mounted")]
    NoProcfs,
}

/// The pauses between failed attempts.
#[derive(Default)]
struct Backoff {
    total: Duration,
}

impl Backoff {
    fn pause(&mut self) {
        let pause = self.total.clamp(RETRY_MIN, RETRY_MAX);
        std::thread::sleep(pause);
        if self.total < STALL && self.total + pause >= STALL {
            tracing::warn!(
                "notifications are delayed: the cluster is unavailable, or the mount has left its path"
            );
        }
        self.total += pause;
    }
}

/// Runs until only news can give it work, the events are turned off, or the mount ends.
pub(super) fn run(events: &Events, relay: &mut Option<Box<Relay>>) -> Result<(), Unsupported> {
    let mut replayer = None;
    // A mount that has only started keeps no thread.
    let mut linger = Duration::ZERO;
    loop {
        if relay.as_ref().is_some_and(|it| it.is_idle()) {
            std::thread::sleep(NEWS_DELAY);
            linger = polyfs_threads::IDLE_MAX;
        }
        if relay.is_none() && events.is_running() {
            *relay = Relay::start(events)?;
        }
        let following = match relay {
            Some(relay) => relay.take_updates(events),
            None => events.updates().0,
        };
        let Some(running) = relay.as_mut().filter(|_| following != Following::Off) else {
            if events.is_running() {
                continue;
            }
            end(events, relay);
            return Ok(());
        };
        running.switch_log(following);
        if !running.read_round(events) || !running.raise_queue(events, &mut replayer)? {
            continue;
        }
        running.end_round(events);
        if running.follower.is_current() {
            let is_waiting = running.is_idle() && following == Following::AwaitsNews;
            if !is_waiting || !linger.is_zero() {
                std::thread::sleep(ROUND_PAUSE);
            }
            if is_waiting && !events.await_update(linger) {
                return Ok(());
            }
        }
    }
}

/// The option was turned off, or the mount has ended.
fn end(events: &Events, relay: &mut Option<Box<Relay>>) {
    events.told.set_enabled(false);
    events.state.lock().subscribed = None;
    if relay.take().is_some() && !events.state.lock().is_over {
        store(events, &Positions::new());
    }
}

fn store(events: &Events, positions: &Positions) {
    let files = events.requests.open_files();
    files.with_journal(|journal| journal.set_positions(positions));
}

/// Starts a passive query of an inode's attributes.
fn get_attr(events: &Events, ino: Ino) -> mpsc::Receiver<Outcome> {
    let (sender, outcome) = mpsc::channel();
    let context = CallContext {
        is_passive: true,
        ..CallContext::default()
    };
    let done = Box::new(move |outcome| drop(sender.send(outcome)));
    events
        .client
        .call_with(context, Call::GetAttr { ino }, done);
    outcome
}

/// A follower with the notices that it has yet to raise.
pub(super) struct Relay {
    follower: Follower,
    /// Each with its attempts so far.
    queue: VecDeque<(Notice, u32)>,
    /// The positions in the journal.
    saved: Positions,
}

impl Relay {
    /// Returns `None` if the events end first.
    fn start(events: &Events) -> Result<Option<Box<Self>>, Unsupported> {
        if !std::path::Path::new("/proc/thread-self/fd").is_dir() {
            return Err(Unsupported::NoProcfs);
        }
        events.told.set_enabled(true);
        events.directories.renew();
        let (root, mut backoff) = (events.numbers.root, Backoff::default());
        while events.is_running() {
            let Ok(Ok(Reply::Attr(attr))) = get_attr(events, root).recv() else {
                backoff.pause();
                continue;
            };
            let files = events.requests.open_files();
            let saved = files.with_journal(|it| it.positions());
            let mut follower = Follower::new(attr.volume, root, saved.clone());
            if events.lacks_directories.load(Ordering::SeqCst) {
                follower.expect_unknown_directories();
            }
            return Ok(Some(Box::new(Self {
                follower,
                queue: VecDeque::new(),
                saved,
            })));
        }
        Ok(None)
    }

    fn is_idle(&self) -> bool {
        self.follower.is_idle() && self.queue.is_empty()
    }

    fn take_updates(&mut self, events: &Events) -> Following {
        let (following, news) = events.updates();
        let poll = (following == Following::Polls).then_some(News::Unknown);
        for news in news.into_iter().chain(poll) {
            self.follower.on_news(news);
        }
        following
    }

    fn switch_log(&mut self, following: Following) {
        let volume = self.follower.log().logged_volume();
        let log: VolumeId = match following {
            Following::AwaitsNews => volume.mount_log(),
            Following::Polls | Following::Off => volume,
        };
        if log != self.follower.log() {
            self.follower.switch_log(log);
        }
    }

    /// Adds the notices of one round to the queue. Returns false if the events have ended.
    fn read_round(&mut self, events: &Events) -> bool {
        if let Some(session) = events.client.latest_session() {
            events.add_session(session);
        }
        self.follower.begin_round(events);
        let mut backoff = Backoff::default();
        loop {
            if self.take_updates(events) == Following::Off {
                return false;
            }
            match self.exchange(events) {
                None => break,
                Some(true) => backoff = Backoff::default(),
                Some(false) => backoff.pause(),
            }
        }
        let notices = self.follower.take_notices(events);
        if events.announce_start() {
            self.follower.refresh();
        }
        // A repeated touch looks up the inode's new name, after which the kernel would refuse that name's own event.
        let (touches, names): (VecDeque<_>, _) = (self.queue.drain(..))
            .chain(notices.into_iter().map(|it| (it, 0)))
            .partition(|(notice, _)| matches!(notice, Notice::Touched(..)));
        self.queue = names;
        self.queue.extend(touches);
        true
    }

    /// Sends what the follower awaits, if anything. Returns whether all of it was answered.
    fn exchange(&mut self, events: &Events) -> Option<bool> {
        let (queries, orphans) = (self.follower.requests(), self.follower.orphans());
        if queries.is_empty() {
            let parent = |dir: &Ino| match get_attr(events, *dir).recv().ok()? {
                Ok(Reply::Attr(attr)) => Some((*dir, (attr.nlink > 0).then_some(attr.parent))),
                Err(FsError::NotFound | FsError::Stale | FsError::Access) => Some((*dir, None)),
                _ => None,
            };
            let parents = Vec::from_iter(orphans.iter().map_while(parent));
            self.follower.on_parents(&parents, events);
            return (!orphans.is_empty()).then_some(parents.len() == orphans.len());
        }
        let (sender, replies) = mpsc::channel();
        let done = Box::new(move |replies| drop(sender.send(replies)));
        notify::ask_feed(&events.client, queries.clone(), done);
        let replies = replies.recv().unwrap_or_default();
        let is_complete = replies.iter().flatten().count() == queries.len();
        for (query, reply) in queries.iter().zip(replies) {
            if let Some(reply) = reply {
                self.follower.on_reply(query, reply, events);
            }
        }
        Some(is_complete)
    }

    /// Raises the events of the queue, except those that need a later round. Returns false if the events have ended.
    fn raise_queue<'a>(
        &mut self,
        events: &'a Events,
        replayer: &mut Option<Replayer<'a>>,
    ) -> Result<bool, Unsupported> {
        let (mut later, mut backoff) = (VecDeque::new(), Backoff::default());
        while !self.queue.is_empty() {
            if !events.is_running() {
                return Ok(false);
            }
            let names = self.follower.names();
            let notices = self.queue.iter().take(BATCH_NOTICES);
            let job = Job::from_iter(notices.map(|it| Planner { events, names }.steps(&it.0)));
            let has_steps = job.iter().any(|steps| !steps.is_empty());
            if has_steps && replayer.is_none() {
                *replayer = Replayer::start(events).ok();
            }
            let (repeats, failure) = match replayer {
                _ if !has_steps => (vec![false; job.len()], None),
                Some(replayer) => replayer.run(job),
                None => (Vec::new(), Some(Failure::Unavailable)),
            };
            if !repeats.is_empty() {
                backoff = Backoff::default();
            }
            for ((notice, attempts), must_repeat) in self.queue.drain(..repeats.len()).zip(repeats)
            {
                if must_repeat && attempts < ATTEMPTS_MAX && later.len() < QUEUE_MAX {
                    later.push_back((notice, attempts + u32::from(self.follower.is_current())));
                } else if must_repeat {
                    self.follower.refresh();
                }
            }
            match failure {
                Some(Failure::ReadOnly) => return Err(Unsupported::ReadOnly),
                Some(_) => backoff.pause(),
                None => {}
            }
        }
        self.queue = later;
        Ok(true)
    }

    fn end_round(&mut self, events: &Events) {
        let log = Some(self.follower.log()).filter(|it| it.is_mount_log());
        events.state.lock().subscribed = log;
        if let Some(log) = log {
            notify::stay_subscribed(&events.client, log);
        }
        if !self.queue.is_empty() {
            return;
        }
        self.follower.trim(events);
        if let Some(positions) = self.follower.positions().filter(|it| **it != self.saved) {
            store(events, positions);
            self.saved = positions.clone();
        }
    }
}

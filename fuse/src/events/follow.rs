//! The thread that reads the volume's change logs, turns notices into steps, and passes those to the replaying thread.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use polyfs_change_feed::notices::{Follower, NAMES_MAX, Notice, Positions, Touch};
use polyfs_driver::notify;
use polyfs_schema::attr::FileKind;
use polyfs_schema::feed::Link;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Reply};
use thiserror::Error;

use super::Events;
use super::replay::{Entry, Failure, Replay, Step};
use super::script::Script;
use crate::notify::notifier::spawn_isolated;
use crate::notify::refresh::OwnMount;

/// The pause between two rounds, and before a retry.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The replaying thread keeps the mount open for the steps of so many notices.
const BATCH_NOTICES: usize = 64;
/// A notice whose directory has moved waits for the record of that, for so many rounds and up to so many other notices.
const ATTEMPTS_MAX: u32 = 5;
const QUEUE_MAX: usize = 50_000;
/// The most names of one file that get its events.
const LINKS_MAX: usize = 32;
/// A longer time without progress is logged.
const STALL: Duration = Duration::from_secs(60);

/// Why a mount cannot raise events.
#[derive(Debug, Error)]
pub(super) enum Unsupported {
    #[error("the mount is read-only, so its kernel refuses the calls that raise them")]
    ReadOnly,
    #[error("/proc is not mounted")]
    NoProcfs,
    #[error("{0}")]
    Thread(#[from] io::Error),
}

/// The steps of each notice.
type Job = Vec<Vec<Step>>;
/// For each notice that was tried, whether it must be tried again with newer paths; and what stopped the others.
type Done = (Vec<bool>, Option<Failure>);

/// The replaying thread.
struct Replayer<'a> {
    events: &'a Events,
    jobs: mpsc::Sender<Job>,
    done: mpsc::Receiver<Done>,
}

impl<'a> Replayer<'a> {
    fn start(events: &'a Events) -> io::Result<Self> {
        let ((jobs, queue), (report, done)) = (mpsc::channel(), mpsc::channel());
        let (announce, tid) = mpsc::channel();
        let (_, mount) = events.kernel.get().expect("the mount is connected");
        let (script, mount) = (Arc::clone(&events.script), mount.clone());
        spawn_isolated(None, move || {
            let _ = announce.send(nix::unistd::gettid().as_raw().cast_unsigned());
            for job in queue {
                let _ = report.send(replay(&script, &mount, &job));
            }
        })?;
        let tid = tid.recv().map_err(io::Error::other)?;
        let files = events.requests.open_files();
        files.with_journal(|journal| journal.add_replayer((std::process::id(), tid)));
        events.requests.replayers.set_own(Some(tid));
        Ok(Self { events, jobs, done })
    }

    fn run(&self, job: Job) -> Done {
        let _ = self.jobs.send(job);
        self.done
            .recv()
            .expect("the replaying thread ends only with this one")
    }
}

/// The thread is idle here, and exits afterwards.
impl Drop for Replayer<'_> {
    fn drop(&mut self) {
        self.events.requests.replayers.set_own(None);
    }
}

fn replay(script: &Script, mount: &OwnMount, job: &Job) -> Done {
    let replay = match Replay::open(script, mount) {
        Ok(replay) if job.is_empty() && replay.is_read_only() => {
            return (Vec::new(), Some(Failure::ReadOnly));
        }
        Ok(replay) => replay,
        Err(failure) => return (Vec::new(), Some(failure)),
    };
    let mut repeats = Vec::new();
    for steps in job {
        let mut has_moved = false;
        for step in steps {
            match replay.raise(step) {
                Ok(()) | Err(Failure::Refused) => {}
                Err(Failure::Moved) => has_moved = true,
                Err(failure) => return (repeats, Some(failure)),
            }
        }
        repeats.push(has_moved);
    }
    (repeats, None)
}

/// Runs until the events are turned off or the mount ends.
pub(super) fn run(events: &Events) -> Result<(), Unsupported> {
    if !std::path::Path::new("/proc/thread-self/fd").is_dir() {
        return Err(Unsupported::NoProcfs);
    }
    let replayer = Replayer::start(events)?;
    if replayer.run(Job::new()).1 == Some(Failure::ReadOnly) {
        return Err(Unsupported::ReadOnly);
    }
    if !nix::unistd::geteuid().is_root() {
        tracing::warn!(
            "the mount is not root's, so it raises events only for files and directories that its user owns"
        );
    }
    events.told.set_enabled(true);
    let Some(volume) = await_volume(events) else {
        return Ok(());
    };
    let saved = events
        .requests
        .open_files()
        .with_journal(|it| it.positions());
    let mut relay = Relay {
        follower: Follower::new(volume, events.numbers.root, saved.clone()),
        queue: VecDeque::new(),
        saved,
        has_warned_of_names: false,
        events,
        replayer,
    };
    while relay.read_round() && relay.raise_queue()? {
        relay.save_positions();
        if relay.follower.is_current() {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    if !events.state.lock().is_wanted {
        relay.store(&Positions::new());
    }
    Ok(())
}

/// Also waits for the feature level.
fn await_volume(events: &Events) -> Option<VolumeId> {
    let mut has_warned = false;
    while events.is_running() {
        let ((sender, outcome), ino) = (mpsc::channel(), events.numbers.root);
        let done = Box::new(move |outcome| drop(sender.send(outcome)));
        events.client.call(Call::GetAttr { ino }, done);
        match outcome.recv() {
            Ok(Ok(Reply::Attr(root))) if events.client.level() >= Level::NOTIFICATIONS => {
                return Some(root.volume);
            }
            Ok(Ok(_)) if !std::mem::replace(&mut has_warned, true) => tracing::warn!(
                "notifications need feature level 10, and begin once all nodes and mounts are upgraded"
            ),
            _ => {}
        }
        std::thread::sleep(POLL_INTERVAL * 5);
    }
    None
}

struct Relay<'a> {
    events: &'a Events,
    replayer: Replayer<'a>,
    follower: Follower,
    /// Each with its attempts so far.
    queue: VecDeque<(Notice, u32)>,
    /// The positions in the journal.
    saved: Positions,
    has_warned_of_names: bool,
}

impl Relay<'_> {
    fn is_cached(&self, ino: Ino) -> bool {
        self.events.is_cached(self.events.numbers.number(ino))
    }

    /// Adds the notices of one round to the queue. Returns false if the events have ended.
    fn read_round(&mut self) -> bool {
        let events = self.events;
        loop {
            if self.follower.positions().is_some() && events.announce_start() {
                self.follower.refresh();
            }
            if self.saved.is_empty() {
                self.save_positions();
            }
            let queries = self.follower.requests();
            if queries.is_empty() || !events.is_running() {
                break;
            }
            let (sender, replies) = mpsc::channel();
            let done = Box::new(move |replies| drop(sender.send(replies)));
            notify::ask_feed(&events.client, queries.clone(), done);
            let replies = replies.recv().unwrap_or_default();
            if replies.iter().flatten().count() < queries.len() {
                std::thread::sleep(POLL_INTERVAL);
            }
            for (query, reply) in queries.iter().zip(replies) {
                reply
                    .into_iter()
                    .for_each(|it| self.follower.on_reply(query, it));
            }
        }
        if !events.is_running() {
            return false;
        }
        if let Some(session) = events.client.latest_session() {
            events.add_session(session);
        }
        let is_cached = |ino| events.is_cached(events.numbers.number(ino));
        let is_own = |session| events.sessions.lock().contains(&session);
        let notices = self.follower.take_notices(&is_cached, &is_own);
        // A repeated touch looks up the inode's new name, after which the kernel would refuse that name's own event.
        let (touches, names): (VecDeque<_>, _) = (self.queue.drain(..))
            .chain(notices.into_iter().map(|it| (it, 0)))
            .partition(|(notice, _)| matches!(notice, Notice::Touched(..)));
        self.queue = names;
        self.queue.extend(touches);
        if self.follower.names().is_incomplete()
            && !std::mem::replace(&mut self.has_warned_of_names, true)
        {
            tracing::warn!(
                "the volume has over {NAMES_MAX} names; changes to the content of further files raise no events"
            );
        }
        true
    }

    /// Raises the events of the queue, except those that need a later round. Returns false if the events have ended.
    fn raise_queue(&mut self) -> Result<bool, Unsupported> {
        let (mut later, mut progress_at) = (VecDeque::new(), self.events.client.now());
        while !self.queue.is_empty() {
            if !self.events.is_running() {
                return Ok(false);
            }
            let notices = self.queue.iter().take(BATCH_NOTICES);
            let (repeats, failure) = self
                .replayer
                .run(notices.map(|it| self.steps(&it.0)).collect());
            if !repeats.is_empty() {
                progress_at = self.events.client.now();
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
                Some(_) => std::thread::sleep(POLL_INTERVAL),
                None => {}
            }
            if self.events.client.now().since(progress_at) > STALL {
                tracing::warn!(
                    "notifications are delayed: the cluster is unavailable, or the mount has left its path"
                );
                progress_at = self.events.client.now();
            }
        }
        self.queue = later;
        Ok(true)
    }

    fn save_positions(&mut self) {
        let positions = self.follower.positions().filter(|it| **it != self.saved);
        if let Some(positions) = positions.filter(|_| self.queue.is_empty()).cloned() {
            self.store(&positions);
            self.saved = positions;
        }
    }

    fn store(&self, positions: &Positions) {
        let files = self.events.requests.open_files();
        files.with_journal(|journal| journal.set_positions(positions));
    }

    /// The entry of a link, if its directory is in the mounted tree.
    fn entry(&self, link: &Link) -> Option<Entry> {
        let (numbers, names) = (self.events.numbers, self.follower.names());
        Some(Entry {
            dir: numbers.number(link.dir),
            path: names.path(numbers.root, link.dir)?,
            name: link.name.clone(),
        })
    }

    fn steps(&self, notice: &Notice) -> Vec<Step> {
        let number = |link: &Link| self.events.numbers.number(link.child);
        let watched = |link: &Link| self.is_cached(link.dir).then(|| self.entry(link)).flatten();
        let if_cached = |link: &Link, step| self.is_cached(link.child).then_some(step);
        let current = |link: &Link| self.follower.names().of(link.child).next();
        let unlink_self = |link: &Link| match current(link) {
            Some(other) => if_cached(
                link,
                Step::Touch(Some(self.entry(&other)?), Touch::Attributes),
            ),
            None => if_cached(link, Step::UnlinkSelf(number(link), link.kind)),
        };
        let steps = match notice {
            Notice::Created(link) => [watched(link).map(|it| Step::Create(it, link.kind)), None],
            Notice::Deleted(link) => [
                watched(link).map(|it| Step::Delete(it, link.kind)),
                unlink_self(link),
            ],
            Notice::Displaced(link) => [unlink_self(link), None],
            Notice::Moved(from, to) => {
                let is_directory = from.kind == FileKind::Directory;
                if is_directory
                    && self.is_cached(from.child)
                    && let Some(latest) = current(from)
                    && let Some((old, new)) = self.entry(from).zip(self.entry(&latest))
                {
                    // It goes straight to its latest name. At an earlier one, a lookup would detach the mounts in it.
                    return vec![match latest == *from {
                        true => Step::Touch(Some(new), Touch::Attributes),
                        false => Step::MoveDirectory(old, new, number(from)),
                    }];
                }
                let (old, new) = (watched(from), watched(to));
                let moved =
                    (old.is_some() || new.is_some()).then_some(Step::Move(old, new, from.kind));
                [
                    moved,
                    if_cached(from, Step::MoveSelf(number(from), from.kind))
                        .filter(|_| !is_directory),
                ]
            }
            Notice::Touched(ino, how) => return self.touches(*ino, *how),
            _ => [None, None],
        };
        steps.into_iter().flatten().collect()
    }

    fn touches(&self, ino: Ino, how: Touch) -> Vec<Step> {
        if ino == self.events.numbers.root {
            return vec![Step::Touch(None, how)];
        }
        let is_cached = self.is_cached(ino);
        let links = self.follower.names().of(ino);
        let entries = links
            .filter(|it| is_cached || self.is_cached(it.dir))
            .filter_map(|it| self.entry(&it));
        entries
            .take(LINKS_MAX)
            .map(|it| Step::Touch(Some(it), how))
            .collect()
    }
}

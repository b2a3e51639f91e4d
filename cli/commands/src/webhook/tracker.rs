//! Decides which beginnings and ends of problems to post, and when. It reads no clock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use polyfs_schema::webhook::{Notice, OPEN_MAX};

/// A change counts once two observations this far apart have shown it.
const SETTLE: Duration = Duration::from_secs(4);
/// Each return of a problem quadruples the time until its end counts, up to this.
const END_DELAY_MAX: Duration = Duration::from_secs(3600);
/// A problem that was absent for this long is forgotten: its returns, and a beginning that could not be delivered.
const MEMORY: Duration = Duration::from_secs(24 * 3600);
/// The most changes in a post, and the most open problems with one code.
const BATCH_MAX: usize = 12;
/// Warnings leave the other records to errors.
const OPEN_WARNINGS_MAX: usize = OPEN_MAX * 3 / 4;
/// After this many posts in quick succession, one is sent every [`POST_GAP`].
const BURST: u32 = 20;
const POST_GAP: Duration = Duration::from_secs(60);
const RETRY_MIN: Duration = Duration::from_secs(4);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// A current problem.
#[derive(Clone, Debug, Default)]
pub(super) struct Entry {
    pub(super) notice: Notice,
    pub(super) fix: String,
    pub(super) command: String,
}

/// The content of one post.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) began: Vec<Entry>,
    pub(super) ended: Vec<Notice>,
}

impl Batch {
    pub(super) const fn is_empty(&self) -> bool {
        self.began.is_empty() && self.ended.is_empty()
    }
}

type Key = (String, String);

fn key(notice: &Notice) -> Key {
    (notice.code.clone(), notice.subject.clone())
}

/// The first and the last of consecutive observations that agree.
#[derive(Clone, Copy)]
struct Run(Instant, Instant);

impl Run {
    fn length(self) -> Duration {
        self.1 - self.0
    }
}

#[derive(Default)]
pub(super) struct Tracker {
    /// The problems that have not been posted.
    new: BTreeMap<Key, (Entry, Run)>,
    /// The time of the last observation.
    observed: Option<Instant>,
    /// The posted problems that are absent.
    absent: BTreeMap<Key, Run>,
    /// How often the end of each problem was posted, and when last.
    ends: BTreeMap<Key, (u32, Instant)>,
    /// When the posts so far would have been sent, at one every [`POST_GAP`].
    paced_until: Option<Instant>,
    /// The time of the next attempt after a failure, and the pause before it.
    retry: Option<(Instant, Duration)>,
}

impl Tracker {
    /// `open` have been posted. `is_decided` is whether this observation would show one if it still existed.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        current: Vec<Entry>,
        open: &[Notice],
        is_decided: impl Fn(&Notice) -> bool,
    ) {
        let current = BTreeMap::from_iter(current.into_iter().map(|it| (key(&it.notice), it)));
        self.observed = Some(now);
        let extended = |run: Option<Run>| Run(run.map_or(now, |it| it.0), now);
        let gone = open.iter().filter(|it| is_decided(it)).map(key);
        let gone = gone.filter(|key| !current.contains_key(key));
        self.absent = gone
            .map(|key| (key.clone(), extended(self.absent.get(&key).copied())))
            .collect();
        self.new
            .retain(|key, (_, run)| run.length() >= SETTLE || current.contains_key(key));
        for (key, entry) in current {
            let run = extended(self.new.get(&key).map(|it| it.1));
            self.new.insert(key, (entry, run));
        }
    }

    /// Another node observes now. The beginnings that count stay due until some node has posted them.
    pub(super) fn suspend(&mut self) {
        self.new.retain(|_, (_, run)| run.length() >= SETTLE);
        self.absent.clear();
    }

    /// The changes to post next, errors first. A warning that has become an error begins again.
    pub(super) fn due(&mut self, now: Instant, open: &[Notice]) -> Batch {
        let is_posted = |new: &Notice| {
            open.iter()
                .any(|it| it.is_same(new) && it.is_error >= new.is_error)
        };
        self.new
            .retain(|_, (entry, run)| !is_posted(&entry.notice) && now - run.1 < MEMORY);
        self.ends.retain(|_, (_, last)| now - *last < MEMORY);
        let mut settled = Vec::from_iter(self.new.values().filter(|it| it.1.length() >= SETTLE));
        settled.sort_by_key(|(it, _)| !it.notice.is_error);
        let (mut batch, mut dropped) = (Batch::default(), Vec::new());
        for (entry, run) in settled {
            let all = open.iter().chain(batch.began.iter().map(|it| &it.notice));
            let others = all.filter(|it| !it.is_same(&entry.notice));
            let alike = others.clone().filter(|it| it.code == entry.notice.code);
            let limit = if entry.notice.is_error {
                OPEN_MAX
            } else {
                OPEN_WARNINGS_MAX
            };
            if alike.count() >= BATCH_MAX || others.count() >= limit {
                // One that has ended while it waited for a record would be posted as soon as the others end.
                dropped.extend((Some(run.1) < self.observed).then(|| key(&entry.notice)));
            } else if batch.began.len() < BATCH_MAX {
                batch.began.push(entry.clone());
            }
        }
        dropped.iter().for_each(|key| drop(self.new.remove(key)));
        let has_ended = |notice: &&Notice| {
            let ends = self.ends.get(&key(notice)).map_or(0, |it| it.0);
            let delay = END_DELAY_MAX.min(SETTLE * 4_u32.pow(ends.min(8)));
            self.absent
                .get(&key(notice))
                .is_some_and(|it| it.length() >= delay)
                && !batch.began.iter().any(|it| it.notice.is_same(notice))
        };
        let ended = open
            .iter()
            .filter(has_ended)
            .take(BATCH_MAX - batch.began.len());
        batch.ended = ended.cloned().collect();
        batch
    }

    pub(super) fn may_post(&self, now: Instant) -> bool {
        self.retry.is_none_or(|(at, _)| now >= at)
            && self
                .paced_until
                .is_none_or(|it| it < now + POST_GAP * BURST)
    }

    pub(super) fn attempted(&mut self, now: Instant, batch: &Batch, is_delivered: bool) {
        if !is_delivered {
            let pause = self
                .retry
                .map_or(RETRY_MIN, |(_, last)| RETRY_MAX.min(last * 2));
            self.retry = Some((now + pause, pause));
            return;
        }
        self.retry = None;
        self.paced_until = Some(self.paced_until.map_or(now, |it| it.max(now)) + POST_GAP);
        for notice in &batch.ended {
            self.absent.remove(&key(notice));
            let (count, last) = self.ends.entry(key(notice)).or_insert((0, now));
            (*count, *last) = (count.saturating_add(1), now);
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::webhook::{PostResult, Webhook, WebhookChange};

    use super::*;

    /// A notifier that observes every 5 s.
    struct Bench {
        tracker: Tracker,
        record: Webhook,
        now: Instant,
        is_decided: bool,
        is_reachable: bool,
        attempts: usize,
    }

    impl Bench {
        fn new() -> Self {
            Self {
                tracker: Tracker::default(),
                record: Webhook::default(),
                now: Instant::now(),
                is_decided: true,
                is_reachable: true,
                attempts: 0,
            }
        }

        /// Each problem is `CODE SUBJECT`, and an error if it is in capitals. Returns the delivered posts.
        fn run(&mut self, rounds: usize, problems: &[&str]) -> Vec<String> {
            let entry = |text: &&str| {
                let mut entry = Entry::default();
                let lower = text.to_lowercase();
                let (code, subject) = lower.split_once(' ').unwrap_or((&lower, ""));
                (entry.notice.code, entry.notice.subject) = (code.into(), subject.into());
                entry.notice.is_error = lower != *text;
                entry
            };
            let mut posts = Vec::new();
            for _ in 0..rounds {
                self.now += Duration::from_secs(5);
                let (now, open) = (self.now, &self.record.open);
                let current = problems.iter().map(entry).collect();
                self.tracker
                    .observe(now, current, open, |_| self.is_decided);
                let batch = self.tracker.due(now, open);
                if batch.is_empty() || !self.tracker.may_post(now) {
                    continue;
                }
                self.attempts += 1;
                self.tracker.attempted(now, &batch, self.is_reachable);
                if self.is_reachable {
                    let began = Vec::from_iter(batch.began.into_iter().map(|it| it.notice));
                    let signs = began.iter().map(|it| format!("+{}", it.code));
                    posts.push(
                        signs
                            .chain(batch.ended.iter().map(|it| format!("-{}", it.code)))
                            .collect(),
                    );
                    let result = PostResult {
                        began,
                        ended: batch.ended,
                        ..PostResult::default()
                    };
                    self.record.apply(WebhookChange::Posted(result));
                }
            }
            posts
        }
    }

    #[test]
    fn a_problem_is_posted_when_it_begins_worsens_and_ends_also_by_a_new_master() {
        let mut bench = Bench::new();
        assert!(bench.run(1, &["blip"]).is_empty());
        assert_eq!(bench.run(9, &["a", "B"]), ["+b+a"]);
        bench.tracker = Tracker::default();
        assert!(bench.run(9, &["a", "b"]).is_empty());
        assert_eq!(bench.run(9, &["A"]), ["+a-b"]);
        bench.is_decided = false;
        assert!(bench.run(9, &[]).is_empty());
        bench.is_decided = true;
        assert_eq!(bench.run(9, &[]), ["-a"]);
    }

    #[test]
    fn a_problem_that_ended_while_the_webhook_was_down_is_still_posted() {
        let mut bench = Bench::new();
        bench.is_reachable = false;
        bench.run(3, &["A"]);
        bench.tracker.suspend();
        bench.run(720, &[]);
        assert!((10..20).contains(&bench.attempts), "{}", bench.attempts);
        bench.is_reachable = true;
        assert_eq!(bench.run(70, &[]), ["+a", "-a"]);
    }

    #[test]
    fn a_flapping_problem_stays_open_and_delays_no_other() {
        let mut bench = Bench::new();
        for _ in 0..500 {
            bench.run(6, &["a"]);
            bench.run(6, &[]);
        }
        assert_eq!(bench.attempts, 5);
        assert_eq!(bench.run(2, &["B"]), ["+b"]);
    }

    #[test]
    fn many_problems_cause_few_posts() {
        let mut bench = Bench::new();
        let all = Vec::from_iter((0..1000).map(|number| format!("quota {number}")));
        bench.run(100, &Vec::from_iter(all.iter().map(String::as_str)));
        assert_eq!((bench.attempts, bench.record.open.len()), (1, BATCH_MAX));
        assert_eq!(bench.run(100, &[]), ["-quota".repeat(BATCH_MAX)]);

        let mut bench = Bench::new();
        for number in 0..360 {
            bench.run(2, &[&format!("code{number}")]);
        }
        assert!(
            (60..=81).contains(&bench.attempts),
            "{} in an hour",
            bench.attempts
        );
    }
}

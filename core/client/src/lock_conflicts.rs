//! Decides whether a lock conflict is tested again before it is reported.
//!
//! close(2) does not wait for the RELEASE that frees flock and OFD locks, and its FLUSH does not say whether the descriptor
//! was the last one. A lock can therefore look held just after its file was closed. If that may be the case, the conflict is
//! tested again for a short time. A conflict with a local process that has closed nothing is reported at once.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Handle;

/// The pause between two tests of a conflict.
pub const RETEST_PAUSE: Duration = Duration::from_millis(8);
/// How long after a local FLUSH its RELEASE is expected.
const RELEASE_DELAY: Duration = Duration::from_millis(250);
/// Repeated tests of a conflict whose holder may have closed unnoticed: on another mount, or by munmap(2).
const RETESTS: u32 = 3;

/// How far an open file that may own locks is from being closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Closing {
    /// One of its descriptors was closed at this time.
    Flushed(Instant),
    /// Its locks are being freed.
    Releasing,
}

/// The open files of a mount that may own locks and may be closing.
#[derive(Debug, Default)]
pub struct ClosingFiles(SortedMap<(Ino, Handle), Closing>);

impl ClosingFiles {
    /// A descriptor of the file was closed.
    pub fn flushed(&mut self, file: (Ino, Handle), now: Instant) {
        self.0.insert(file, Closing::Flushed(now));
    }

    /// The file's last descriptor was closed, and its locks are being freed.
    pub fn releasing(&mut self, file: (Ino, Handle)) {
        self.0.insert(file, Closing::Releasing);
    }

    /// The file's locks are freed.
    pub fn released(&mut self, file: (Ino, Handle)) {
        self.0.remove(&file);
    }

    /// All of them.
    pub fn files(&self) -> impl Iterator<Item = (Ino, Handle)> {
        self.0.keys().copied()
    }

    /// The state of the inode's other open file that is closest to being closed.
    fn closest(&self, (ino, own): (Ino, Handle)) -> Option<Closing> {
        let files = self.0.range((ino, Handle(0))..=(ino, Handle(u64::MAX)));
        let others = files.filter(|((_, handle), _)| *handle != own);
        others.map(|(_, state)| *state).max()
    }
}

/// The tests for one lock request.
#[derive(Debug)]
pub struct Confirmation {
    file: (Ino, Handle),
    started: Instant,
    retests: u32,
    /// Whether another open file of the inode was closing when the current test began.
    is_closing: bool,
    /// Whether its RELEASE was still expected then.
    is_release_due: bool,
}

impl Confirmation {
    /// Begins the tests for a request on `file`.
    #[must_use]
    pub const fn new(file: (Ino, Handle), now: Instant) -> Self {
        Self {
            file,
            started: now,
            retests: 0,
            is_closing: false,
            is_release_due: false,
        }
    }

    /// To be called before each test: a release that ends during the test may not show in its result.
    pub fn begin_test(&mut self, files: &ClosingFiles, now: Instant) {
        let closing = files.closest(self.file);
        self.is_closing = closing.is_some();
        self.is_release_due = match closing {
            // Bounded, because other files may keep closing while the real holder stays.
            Some(Closing::Releasing) => now.since(self.started) < RELEASE_DELAY * 4,
            Some(Closing::Flushed(at)) => now.since(at.min(self.started)) < RELEASE_DELAY,
            None => false,
        };
    }

    /// The test has found a lock of the process `holder_pid`. Returns whether to test again, after [`RETEST_PAUSE`].
    pub fn should_retest(&mut self, holder_pid: u32, now: Instant) -> bool {
        // A holder on another mount has no process ID here.
        let is_remote = holder_pid == 0;
        let may_have_closed = (is_remote || self.is_closing)
            && self.retests < RETESTS
            && now.since(self.started) < RELEASE_DELAY;
        let retests = may_have_closed || (!is_remote && self.is_release_due);
        self.retests += u32::from(retests);
        retests
    }
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::Xoshiro256PlusPlus;
    use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

    use super::*;

    const OWN: (Ino, Handle) = (Ino(7), Handle(1));
    const HOLDER: (Ino, Handle) = (Ino(7), Handle(2));

    /// How long a lasting conflict is retested. `change` runs before each test.
    fn delay(pid: u32, mut change: impl FnMut(&mut ClosingFiles, Instant)) -> Duration {
        let (mut files, mut now) = (ClosingFiles::default(), Instant(0));
        let mut confirmation = Confirmation::new(OWN, now);
        loop {
            change(&mut files, now);
            confirmation.begin_test(&files, now);
            if !confirmation.should_retest(pid, now) || now > Instant(0) + RELEASE_DELAY * 9 {
                return now.since(Instant(0));
            }
            now = now + RETEST_PAUSE;
        }
    }

    #[test]
    fn only_a_holder_that_may_have_closed_delays_the_report() {
        assert_eq!(delay(42, |_, _| {}), Duration::ZERO);
        assert_eq!(
            delay(42, |files, now| files.flushed(OWN, now)),
            Duration::ZERO
        );
        assert_eq!(delay(0, |_, _| {}), RETEST_PAUSE * RETESTS);
        assert_eq!(
            delay(0, |files, _| files.releasing(HOLDER)),
            RETEST_PAUSE * RETESTS
        );
        assert!(delay(42, |files, now| files.flushed(HOLDER, now)) >= RELEASE_DELAY);
    }

    #[test]
    fn a_due_release_is_awaited_and_the_report_is_never_delayed_for_long() {
        for seed in polyfs_seeds::wanted(0..300) {
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
            let mut is_releasing = false;
            let delay = delay(42, |files, now| {
                match rng.next_u64() % 64 {
                    0 => files.released(HOLDER),
                    1 => files.flushed(HOLDER, now),
                    2..32 => files.releasing(HOLDER),
                    other => files.flushed((OWN.0, Handle(other)), now),
                }
                is_releasing = files.0.get(&HOLDER) == Some(&Closing::Releasing);
            });
            assert!(delay < RELEASE_DELAY * 4 + RETEST_PAUSE, "seed {seed}");
            assert!(!is_releasing || delay >= RELEASE_DELAY * 4, "seed {seed}");
        }
    }
}

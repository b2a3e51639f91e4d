//! Predicts whether a file that is looked up is about to be opened for reading.
//!
//! If so, the lookup also requests the shared lease, which saves a round trip (P8). A wrong guess costs an unused
//! lease.

use alloc::collections::VecDeque;

use polyfs_schema::place::Ino;

/// The number of recent lookups to track.
const REMEMBERED: usize = 16;
/// The highest score.
const SURE: u8 = 4;
/// The score from which an open is predicted.
const LIKELY: u8 = 2;

/// Recent lookups, and a score of how often opens followed.
#[derive(Debug, Default)]
pub(crate) struct OpenPredictor {
    looked_up: VecDeque<Ino>,
    opened: u8,
}

impl OpenPredictor {
    /// Records an uncached lookup of a regular file.
    pub(crate) fn looked_up(&mut self, ino: Ino) {
        self.looked_up.retain(|other| *other != ino);
        self.looked_up.push_back(ino);
        if self.looked_up.len() > REMEMBERED {
            self.looked_up.pop_front();
            self.opened = self.opened.saturating_sub(1);
        }
    }

    /// Records an open.
    pub(crate) fn opened(&mut self, ino: Ino, writes: bool) {
        let before = self.looked_up.len();
        self.looked_up.retain(|other| *other != ino);
        if self.looked_up.len() < before {
            self.opened = if writes {
                self.opened.saturating_sub(1)
            } else {
                (self.opened + 1).min(SURE)
            };
        }
    }

    /// Whether the next to be looked up is likely to be opened for reading.
    pub(crate) const fn expects_open(&self) -> bool {
        self.opened >= LIKELY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_raise_the_score_and_unopened_lookups_lower_it() {
        let mut open_predictor = OpenPredictor::default();
        for ino in 1..=2 {
            assert!(!open_predictor.expects_open());
            open_predictor.looked_up(Ino(ino));
            open_predictor.opened(Ino(ino), false);
        }
        assert!(open_predictor.expects_open());
        for ino in 10..10 + u64::try_from(REMEMBERED).unwrap() {
            open_predictor.looked_up(Ino(ino));
            assert!(open_predictor.expects_open());
        }
        open_predictor.looked_up(Ino(99));
        assert!(!open_predictor.expects_open(), "one was forgotten unopened");
    }

    #[test]
    fn opens_for_writing_predict_no_reads() {
        let mut open_predictor = OpenPredictor::default();
        for ino in 1..=9 {
            open_predictor.looked_up(Ino(ino));
            open_predictor.opened(Ino(ino), true);
            open_predictor.opened(Ino(ino), false);
        }
        assert!(!open_predictor.expects_open(), "each counts once");
    }
}

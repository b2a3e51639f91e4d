//! Predicts whether a write will be followed by fsync, so that write-back can start before the fsync arrives.
//!
//! A wrong guess costs a log entry that the next write could have shared.

/// Consecutive write-then-sync pairs after which a sync is predicted.
const CERTAIN: u8 = 8;

/// How writes and syncs of one file have followed each other.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::content) struct FsyncPredictor {
    /// Syncs in a row that followed exactly one write.
    lone: u8,
    /// Whether something was written since the last sync.
    written: bool,
    /// Whether the last sync was of data only.
    data_only: bool,
}

impl FsyncPredictor {
    /// Records a write, and returns the predicted sync.
    pub(super) fn wrote(&mut self) -> Option<PredictedSync> {
        if self.written {
            self.lone = 0;
        }
        self.written = true;
        (self.lone >= CERTAIN).then_some(PredictedSync {
            data_only: self.data_only,
        })
    }

    /// Records a sync.
    pub(in crate::content) fn synced(&mut self, data_only: bool) {
        if core::mem::take(&mut self.written) {
            self.lone = self.lone.saturating_add(1);
        }
        self.data_only = data_only;
    }
}

/// The sync that is expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::content) struct PredictedSync {
    pub(in crate::content) data_only: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settled(data_only: bool) -> FsyncPredictor {
        let mut fsync_predictor = FsyncPredictor::default();
        for _ in 0..CERTAIN {
            assert_eq!(fsync_predictor.wrote(), None);
            fsync_predictor.synced(data_only);
        }
        fsync_predictor
    }

    #[test]
    fn a_sync_pattern_is_predicted_until_it_is_broken() {
        for data_only in [false, true] {
            let mut fsync_predictor = settled(data_only);
            for _ in 0..1000 {
                assert_eq!(fsync_predictor.wrote(), Some(PredictedSync { data_only }));
                fsync_predictor.synced(data_only);
                fsync_predictor.synced(data_only);
            }
            assert!(fsync_predictor.wrote().is_some());
            assert_eq!(fsync_predictor.wrote(), None, "a second write");
            fsync_predictor.synced(data_only);
            assert_eq!(fsync_predictor.wrote(), None);
        }
    }

    #[test]
    fn syncs_without_writes_predict_nothing() {
        let mut fsync_predictor = FsyncPredictor::default();
        for _ in 0..100 {
            fsync_predictor.synced(false);
        }
        assert_eq!(fsync_predictor.wrote(), None);
    }
}

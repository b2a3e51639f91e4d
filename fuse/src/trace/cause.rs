//! The causes of EIO in a mount.

use polyfs_client::diagnosis::IoCause;

/// Why a request failed with EIO.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Cause {
    #[error(transparent)]
    Client(#[from] IoCause),
    #[error("the first fill of the volume lost its session or some of its writes")]
    FillInterrupted,
    #[error("writes were lost during the sync; earlier messages name the files")]
    LostDuringSync,
    #[error("the caller does not wait out an outage; run `polyfs status`")]
    Impatient,
    /// Snapshots have clients of their own, whose driver logs the cause.
    #[error("a snapshot could not be read; the previous message has the cause")]
    Snapshot,
}

impl Cause {
    pub(super) const fn code(self) -> &'static str {
        match self {
            Self::Client(cause) => cause.code(),
            Self::FillInterrupted => "fill-interrupted",
            Self::LostDuringSync => "writes-lost",
            Self::Impatient => "timed-out",
            Self::Snapshot => "snapshot",
        }
    }
}

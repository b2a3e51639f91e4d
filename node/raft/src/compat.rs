//! Released items that the product no longer uses. Their modules re-export them.

pub use crate::full::is_accepted as is_taken;
pub use crate::health::NodeFailure as NodeEnd;
pub use crate::quiescence::{CoalescedHeartbeat as Pulse, QuiescentGroups as Lull};
pub use crate::rate_limit::RateLimiter as Pace;
pub use crate::replica::ReplicaContext as Ground;
pub use crate::store::DiskSpace as Room;
pub use crate::vote_observer::VoteObserver as Witness;
pub use crate::{
    checksummed_file as sealed_file, quiescence as quiet, rate_limit as pace,
    vote_observer as witness,
};

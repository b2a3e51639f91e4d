//! Buffers writes, and plans and commits every change of a file's content.

pub(crate) mod commit;
pub(super) mod copy;
pub(super) mod copy_pace;
pub(super) mod dirty;
mod effects;
pub(crate) mod follow_up;
pub(super) mod fsync_predictor;
pub(super) mod group_commit;
pub(crate) mod inline;
pub(super) mod job;
mod pipeline;
pub(super) mod plan;
pub(super) mod redate;
mod scatter;
pub(super) mod tail;
pub(super) mod truncation;
pub(super) mod write;

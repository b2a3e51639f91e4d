//! The rules of a stale mount (P20): which replica it reads, and which of that replica's bytes it trusts.

mod gaps;
mod sources;

pub use self::gaps::{commit_bound, has_writes, is_content, may_have_gap};
pub use self::sources::{Source, Sources, Staleness};

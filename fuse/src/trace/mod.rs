//! Observes a mount's calls, for `polyfs trace` and the log (docs/reference/trace.md).
//!
//! A reader connects to a socket, not through the filesystem, so it can attach while every call is stuck.

pub(crate) mod call;
pub(crate) mod cause;
mod record;
mod stream;
mod subscribers;
mod target;
pub(crate) mod tracer;

#[doc(hidden)]
pub use record::exercise_decoders;
pub use record::{CallRecord, Message, WaitRecord};
pub(crate) use stream::CallSource;
pub use stream::TraceServer;
pub use target::{TraceError, TraceReader, TraceTarget, address};

//! The errors of CSI calls.

use std::fmt;

use polyfs_supervisor::volumes::{Cause, Failure};

/// The gRPC status codes that these services return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    InvalidArgument = 3,
    NotFound = 5,
    AlreadyExists = 6,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
}

/// A failed call. Users see the message, in Kubernetes as an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub code: Code,
    pub message: String,
}

pub(crate) type Result<T> = std::result::Result<T, Status>;

impl Code {
    pub(crate) fn with(self, message: impl fmt::Display) -> Status {
        Status {
            code: self,
            // The alternate form includes an error's causes.
            message: format!("{message:#}"),
        }
    }
}

/// Fails if a required string field is empty.
pub(crate) fn require(field: &str, value: &str) -> Result<()> {
    match value.is_empty() {
        true => Err(missing(field)),
        false => Ok(()),
    }
}

pub(crate) fn missing(field: &str) -> Status {
    Code::InvalidArgument.with(format!("the request has no {field}"))
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let code = match failure.cause {
            Cause::NotFound => Code::NotFound,
            Cause::Exists => Code::AlreadyExists,
            Cause::Mounted | Cause::Refused => Code::FailedPrecondition,
            Cause::Usage => Code::InvalidArgument,
            _ => Code::Unavailable,
        };
        code.with(failure.why)
    }
}

impl fmt::Display for Status {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for Status {}

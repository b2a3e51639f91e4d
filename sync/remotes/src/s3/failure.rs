//! Why a request failed: whether to retry it, and what to tell the user.

use std::{
    error::Error,
    io::{self, ErrorKind},
    time::Duration,
};

use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use reqwest::{StatusCode, header::HeaderMap};

use super::xml::{self, ErrorDocument};
use crate::support::error;

/// Servers refuse a signature whose time differs from theirs by more than this.
const MAX_SKEW_SECONDS: u64 = 900;

pub(super) enum Failure {
    /// No complete response arrived.
    Unreachable(String),
    Refused(Box<Refusal>),
    /// The server reported success, but its response is malformed.
    Malformed(String),
    /// A precondition failed, or throttling outlasted the retries.
    Abandoned(io::Error),
}

/// An error response.
pub(super) struct Refusal {
    pub status: StatusCode,
    /// Empty in the response to a HEAD.
    pub document: ErrorDocument,
    pub retry_after: Option<Duration>,
    /// How far this machine's clock is ahead of the server's.
    skew_seconds: Option<i64>,
}

/// A header's value, or nothing if it is absent.
pub(super) fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}

/// Parses an HTTP date into seconds since the Unix epoch.
pub(super) fn http_date(text: &str) -> Option<i64> {
    let time = DateTimeParser::new().parse_timestamp(text).ok()?;
    Some(time.as_second())
}

impl Refusal {
    fn is_throttling(&self) -> bool {
        matches!(self.status.as_u16(), 429 | 503)
            || matches!(
                &*self.document.code,
                "SlowDown"
                    | "ServiceUnavailable"
                    | "Throttling"
                    | "ThrottlingException"
                    | "TooManyRequests"
                    | "RequestLimitExceeded"
                    | "RequestThrottled"
            )
    }

    fn is_transient(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 500 | 502 | 504)
            || matches!(
                &*self.document.code,
                "InternalError"
                    | "RequestTimeout"
                    | "BadDigest"
                    | "ConditionalRequestConflict"
                    | "OperationAborted"
            )
    }

    /// Whether the server lacks a feature that the request used.
    pub(super) fn is_not_implemented(&self) -> bool {
        self.status == StatusCode::NOT_IMPLEMENTED || self.document.code == "NotImplemented"
    }

    /// Some servers have no error code for this, but all send their time.
    pub(super) fn is_clock_skew(&self) -> bool {
        let is_far = |seconds: i64| seconds.unsigned_abs() > MAX_SKEW_SECONDS;
        self.document.code == "RequestTimeTooSkewed"
            || matches!(self.status.as_u16(), 400 | 401 | 403)
                && self.skew_seconds.is_some_and(is_far)
    }

    /// Whether the server asks for the bucket's name in the host name.
    pub(super) fn demands_virtual_host(&self) -> bool {
        let ErrorDocument { code, message, .. } = &self.document;
        code.ends_with("DomainForbidden") || message.to_lowercase().contains("virtual")
    }

    fn summary(&self) -> String {
        let ErrorDocument { code, message, .. } = &self.document;
        let details = [code, message].into_iter().filter(|text| !text.is_empty());
        details.fold(self.status.to_string(), |all, text| {
            format!("{all}: {text:.300}")
        })
    }

    fn explain_skew(&self) -> String {
        let amount = match self.skew_seconds {
            Some(seconds @ 60..) => format!("is {seconds} s ahead of"),
            Some(seconds @ ..=-60) => format!("is {} s behind", seconds.unsigned_abs()),
            _ => "differs too much from".to_owned(),
        };
        format!(
            "clock skew: this machine's clock {amount} the S3 server's ({}); set both clocks, for example with NTP",
            self.summary()
        )
    }

    fn to_error(&self) -> io::Error {
        let (summary, region) = (self.summary(), &self.document.region);
        let replied =
            |kind, advice: &str| error(kind, format!("the S3 server replied {summary}{advice}"));
        match (self.status.as_u16(), &*self.document.code) {
            _ if self.is_clock_skew() => error(ErrorKind::NotConnected, self.explain_skew()),
            _ if self.is_transient() || self.is_throttling() => {
                replied(ErrorKind::ResourceBusy, "")
            }
            (301 | 307, _) | (_, "AuthorizationHeaderMalformed") if !region.is_empty() => replied(
                ErrorKind::NotConnected,
                &format!("; set AWS_REGION={region}"),
            ),
            (_, "NoSuchBucket") => replied(
                ErrorKind::NotConnected,
                "; create the bucket, or check its name and the endpoint",
            ),
            (_, "ExpiredToken") => {
                replied(ErrorKind::NotConnected, "; restart with new credentials")
            }
            (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => {
                replied(ErrorKind::QuotaExceeded, "")
            }
            (_, "InvalidObjectState") => replied(
                ErrorKind::PermissionDenied,
                "; the object is archived, so restore it from its storage class first",
            ),
            (404, _) => replied(ErrorKind::NotFound, ""),
            (412, _) => changed(),
            (401 | 403, _) => error(
                ErrorKind::PermissionDenied,
                format!(
                    "the S3 server denied access ({summary}); check the keys, the region and the bucket's policy"
                ),
            ),
            _ => replied(ErrorKind::Other, ""),
        }
    }
}

/// The error for a key that lacks the expected version.
pub(super) fn changed() -> io::Error {
    error(
        ErrorKind::AlreadyExists,
        "the object changed during the transfer",
    )
}

impl Failure {
    pub(super) fn unreachable(cause: impl Error) -> Self {
        let root = std::iter::successors(cause.source(), |&cause| cause.source()).last();
        Self::Unreachable(root.map_or_else(|| cause.to_string(), ToString::to_string))
    }

    pub(super) fn refused(status: StatusCode, headers: &HeaderMap, body: &str) -> Self {
        let mut document: ErrorDocument = xml::parse(body, None).unwrap_or_default();
        if document.region.is_empty() {
            document.region = header(headers, "x-amz-bucket-region").to_owned();
        }
        let (now, retry_after) = (Timestamp::now().as_second(), header(headers, "retry-after"));
        let server_time = http_date(header(headers, "date"));
        let seconds = retry_after
            .parse()
            .ok()
            .or_else(|| u64::try_from(http_date(retry_after)? - server_time.unwrap_or(now)).ok());
        Self::Refused(Box::new(Refusal {
            status,
            document,
            retry_after: seconds.map(Duration::from_secs),
            skew_seconds: server_time.map(|time| now - time),
        }))
    }

    pub(super) fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    pub(super) fn is_throttling(&self) -> bool {
        self.refusal().is_some_and(Refusal::is_throttling)
    }

    /// Whether a few quick retries may help.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable(_)) || self.refusal().is_some_and(Refusal::is_transient)
    }
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Unreachable(cause) => error(
                ErrorKind::NotConnected,
                format!("cannot reach the S3 server: {cause}"),
            ),
            Failure::Refused(refusal) => refusal.to_error(),
            Failure::Malformed(cause) => error(
                ErrorKind::InvalidData,
                format!("invalid response from the S3 server: {cause}"),
            ),
            Failure::Abandoned(cause) => cause,
        }
    }
}

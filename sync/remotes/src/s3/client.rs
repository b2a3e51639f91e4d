//! Signs S3 requests, sends them, and retries them.
//!
//! `object_store` provides the signature. Its own client cannot list every key or send `Content-MD5`, and hides error codes.

use std::{
    io::{self, ErrorKind},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use object_store::{
    aws::{AwsAuthorizer, AwsCredential},
    client::{HttpClient, HttpRequest, HttpResponse},
};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use serde::de::DeserializeOwned;
use tokio::runtime::Runtime;

use super::{
    endpoint::{Addressing, Endpoint},
    failure::Failure,
    throttle::{Timing, WritePacer},
    xml::{self, ListBucketResult},
};
use crate::{
    Settings,
    support::{self, error},
};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The HTTP client counts the time to send a body towards its timeout, so slow requests get a client of their own.
const SLOW_TIMEOUT: Duration = Duration::from_secs(600);
/// The retries after failures other than throttling.
const MAX_RETRIES: u32 = 4;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const QUERY_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const PATH_ESCAPES: &AsciiSet = &QUERY_ESCAPES.remove(b'/');

/// Fails if a write is no longer wanted.
pub(super) type Precondition<'a> = &'a dyn Fn() -> io::Result<()>;

#[derive(Clone)]
pub(super) struct Request<'a> {
    pub method: Method,
    /// Empty for the bucket itself.
    pub key: &'a str,
    pub query: Vec<(&'static str, String)>,
    pub headers: Vec<(&'static str, String)>,
    pub body: Bytes,
    /// Whether sending or serving it may take minutes.
    pub is_slow: bool,
    /// Present if the request changes the object. It is checked again after each wait.
    pub precondition: Option<Precondition<'a>>,
}

impl<'a> Request<'a> {
    pub(super) fn new(method: Method, key: &'a str) -> Self {
        Self {
            method,
            key,
            query: Vec::new(),
            headers: Vec::new(),
            body: Bytes::new(),
            is_slow: false,
            precondition: None,
        }
    }

    /// A request for the keys that start with `prefix`.
    pub(super) fn list(prefix: &str) -> Self {
        Self::new(Method::GET, "")
            .query("list-type", "2")
            .query("prefix", prefix)
    }

    pub(super) fn query(mut self, name: &'static str, value: &str) -> Self {
        self.query.push((name, value.to_owned()));
        self
    }

    pub(super) fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    fn to_http(&self, bucket_url: &str) -> Option<HttpRequest> {
        let mut url = bucket_url.to_owned();
        if !self.key.is_empty() {
            url += &format!("/{}", escape_key(self.key));
        }
        for (index, (name, value)) in self.query.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            url += &format!(
                "{separator}{name}={}",
                utf8_percent_encode(value, QUERY_ESCAPES)
            );
        }
        let mut request = HttpRequest::new(self.body.clone().into());
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = url.parse().ok()?;
        for (name, value) in &self.headers {
            request.headers_mut().insert(*name, value.parse().ok()?);
        }
        if matches!(self.method, Method::PUT | Method::POST) {
            request
                .headers_mut()
                .insert("content-length", self.body.len().into());
        }
        Some(request)
    }
}

pub(super) fn escape_key(key: &str) -> String {
    utf8_percent_encode(key, PATH_ESCAPES).to_string()
}

pub(super) struct Client {
    quick: HttpClient,
    slow: HttpClient,
    credential: AwsCredential,
    region: String,
    /// The bucket's possible URLs. Only one remains after the first response.
    bucket_urls: Mutex<Vec<(Addressing, String)>>,
    /// A prefix that the credentials may list.
    prefix: String,
    pub timing: Timing,
    pub pacer: WritePacer,
    /// Whether throttling has outlasted a request's retries, and no write has succeeded since.
    is_exhausted: AtomicBool,
    last_warning: Mutex<Option<Instant>>,
    pub runtime: Runtime,
}

impl Client {
    pub(super) fn new(
        bucket: &str,
        prefix: &str,
        settings: &Settings,
        addressing: Option<Addressing>,
        timing: Timing,
    ) -> anyhow::Result<Self> {
        let keys = settings
            .s3_access_key
            .clone()
            .zip(settings.s3_secret_key.clone());
        let (key_id, secret_key) =
            keys.context("no S3 credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")?;
        let token = settings.s3_session_token.clone();
        ensure!(
            ![&*key_id, &*secret_key, token.as_deref().unwrap_or_default()]
                .concat()
                .contains(char::is_control),
            "the S3 credentials contain a line break or another control character"
        );
        let region = settings.s3_region.as_deref().unwrap_or("us-east-1");
        let endpoint = Endpoint::new(settings.s3_endpoint.as_deref(), bucket, region)?;
        Ok(Self {
            quick: HttpClient::new(endpoint.http_client(RESPONSE_TIMEOUT)?),
            slow: HttpClient::new(endpoint.http_client(SLOW_TIMEOUT)?),
            credential: AwsCredential {
                key_id,
                secret_key,
                token,
            },
            region: region.to_owned(),
            bucket_urls: Mutex::new(endpoint.bucket_urls(addressing)?),
            prefix: prefix.to_owned(),
            timing,
            pacer: WritePacer::new(timing.write_interval),
            is_exhausted: AtomicBool::new(false),
            last_warning: Mutex::default(),
            runtime: support::runtime()?,
        })
    }

    /// Returns a successful response, whose body is still to be read.
    pub(super) fn send(&self, request: &Request<'_>) -> Result<HttpResponse, Failure> {
        let url = self.bucket_url()?;
        self.retry(request, || self.attempt(&url, request))
    }

    /// Returns the document in a successful response. See [`xml::parse`] for `root`.
    pub(super) fn fetch<T: DeserializeOwned>(
        &self,
        request: &Request<'_>,
        root: Option<&str>,
    ) -> Result<T, Failure> {
        self.fetch_from(&self.bucket_url()?, request, root)
    }

    fn fetch_from<T: DeserializeOwned>(
        &self,
        url: &str,
        request: &Request<'_>,
        root: Option<&str>,
    ) -> Result<T, Failure> {
        self.retry(request, || {
            let (head, body) = self.attempt(url, request)?.into_parts();
            let body = self
                .runtime
                .block_on(body.bytes())
                .map_err(Failure::unreachable)?;
            let text = String::from_utf8_lossy(&body);
            // A copy or the completion of an upload can fail after the status line.
            if xml::has_root(&text, "Error") {
                return Err(Failure::refused(head.status, &head.headers, &text));
            }
            xml::parse(&text, root).map_err(Failure::Malformed)
        })
    }

    /// The first URL under which the server lists the bucket.
    fn bucket_url(&self) -> Result<String, Failure> {
        let mut urls = self.bucket_urls.lock();
        if let [(_, only)] = &urls[..] {
            return Ok(only.clone());
        }
        let probe = Request::list(&self.prefix).query("max-keys", "1");
        let mut reported: Option<Failure> = None;
        for (addressing, url) in urls.clone() {
            let Err(failure) =
                self.fetch_from::<ListBucketResult>(&url, &probe, Some("ListBucketResult"))
            else {
                *urls = vec![(addressing, url.clone())];
                return Ok(url);
            };
            let is_final = match &failure {
                Failure::Refused(refusal) => refusal.is_clock_skew(),
                Failure::Unreachable(_) => reported.is_none(),
                Failure::Malformed(_) => false,
                Failure::Abandoned(_) => true,
            };
            if is_final {
                return Err(failure);
            }
            // Most servers take the bucket in the path, so that failure is the telling one, unless it says otherwise.
            let supersedes = |earlier: &Failure| {
                addressing == Addressing::Path
                    || earlier
                        .refusal()
                        .is_some_and(|it| it.demands_virtual_host())
            };
            if reported.as_ref().is_none_or(supersedes) {
                reported = Some(failure);
            }
        }
        Err(reported.expect("a bucket has at least one URL"))
    }

    fn attempt(&self, bucket_url: &str, request: &Request<'_>) -> Result<HttpResponse, Failure> {
        let invalid = || {
            Failure::Abandoned(error(
                ErrorKind::InvalidInput,
                "cannot encode the S3 request",
            ))
        };
        let mut http = request.to_http(bucket_url).ok_or_else(invalid)?;
        AwsAuthorizer::new(&self.credential, "s3", &self.region)
            .try_authorize(&mut http, None)
            .map_err(|_| invalid())?;
        let client = if request.is_slow {
            &self.slow
        } else {
            &self.quick
        };
        self.runtime.block_on(async {
            let response = client.execute(http).await.map_err(Failure::unreachable)?;
            if response.status().is_success() {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            let body = body.bytes().await.unwrap_or_default();
            Err(Failure::refused(
                head.status,
                &head.headers,
                &String::from_utf8_lossy(&body),
            ))
        })
    }

    fn retry<T>(
        &self,
        request: &Request<'_>,
        attempt: impl Fn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (started, mut throttled_since) = (Instant::now(), None);
        let (mut retries, mut faults) = (0, 0);
        loop {
            let result = match request.precondition {
                Some(precondition) => {
                    if self.pacer.wait(request.key) || retries > 0 {
                        precondition().map_err(Failure::Abandoned)?;
                    }
                    let result = attempt();
                    self.pacer.record(request.key);
                    self.is_exhausted
                        .fetch_and(result.is_err(), Ordering::Relaxed);
                    result
                }
                None => attempt(),
            };
            let Err(failure) = result else {
                return result;
            };
            let mut pause = self.timing.pause(retries);
            // An overloaded server also drops connections.
            if failure.is_throttling() || throttled_since.is_some() && failure.is_transient() {
                let waited = throttled_since.get_or_insert_with(Instant::now).elapsed();
                let Some(remaining) = self.patience().checked_sub(waited) else {
                    return Err(self.give_up(failure, waited));
                };
                let demanded = failure.refusal().and_then(|refusal| refusal.retry_after);
                pause = pause.max(demanded.unwrap_or_default().min(remaining));
                self.warn_of_throttling(waited + pause);
            } else if failure.is_transient()
                && faults < MAX_RETRIES
                && started.elapsed() < RESPONSE_TIMEOUT
            {
                faults += 1;
            } else {
                return Err(failure);
            }
            retries += 1;
            thread::sleep(pause);
        }
    }

    fn patience(&self) -> Duration {
        match self.is_exhausted.load(Ordering::Relaxed) {
            true => self.timing.patience / 10,
            false => self.timing.patience,
        }
    }

    /// One throttled key fails alone. If the next write fares no better, the whole server is affected and the round ends.
    fn give_up(&self, failure: Failure, waited: Duration) -> Failure {
        let kind = match self.is_exhausted.swap(true, Ordering::Relaxed) {
            true => ErrorKind::TimedOut,
            false => ErrorKind::ResourceBusy,
        };
        let (seconds, cause) = (waited.as_secs(), io::Error::from(failure));
        let message = format!("still throttled after {seconds} s: {cause}; try again later");
        Failure::Abandoned(io::Error::new(kind, message))
    }

    fn warn_of_throttling(&self, delay: Duration) {
        let mut last = self.last_warning.lock();
        if delay > Duration::from_secs(5) && last.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!("the S3 server is throttling requests; backing off");
        }
    }
}

//! Blocking operations on the objects of one bucket.

use std::{
    io::{self, ErrorKind, Read},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{Buf, Bytes};
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use md5::{Digest, Md5};
use object_store::client::{HttpError, HttpResponse};
use parking_lot::Mutex;
use polyfs_mirror::Version;
use reqwest::{Method, StatusCode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    client::{Client, Request, escape_key},
    failure::{Failure, changed, header},
    metadata::{self, Metadata, Object},
    xml::CopyObjectResult,
};
use crate::support::{error, if_exists};

const SMALL_BODY_BYTES: usize = 64 << 10;
/// The content that all uploads together hold in memory.
const BUFFERED_BYTES: u32 = 32 << 20;
/// How often in a row a broken download is reopened.
const MAX_REOPENS: u32 = 3;

/// What a write requires of its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expected {
    Anything,
    Absent,
    Version(Version),
}

impl From<Option<Version>> for Expected {
    fn from(version: Option<Version>) -> Self {
        version.map_or(Self::Absent, Self::Version)
    }
}

pub(super) struct Bucket {
    name: String,
    pub client: Client,
    buffers: Arc<Semaphore>,
    lacks_if_none_match: AtomicBool,
    lacks_if_match: AtomicBool,
    /// Whether `If-Match` last worked without quotes. Ceph RGW needs that, and Cloudflare R2 refuses it.
    wants_bare_tags: AtomicBool,
    /// Whether a deletion has only added a delete marker.
    pub is_versioned: AtomicBool,
    /// Locked while it is in use.
    probe_key: Mutex<String>,
}

/// A PUT with a checksum, which Object Lock requires. Unlike the newer checksums, every server knows `Content-MD5`.
pub(super) fn upload_request(key: &str, body: Bytes) -> Request<'_> {
    let checksum = BASE64_STANDARD.encode(Md5::digest(&body));
    Request {
        is_slow: body.len() > SMALL_BODY_BYTES,
        body,
        ..Request::new(Method::PUT, key).header("content-md5", &checksum)
    }
}

/// The ETag of what an upload stored.
pub(super) fn stored_tag(response: &HttpResponse) -> Result<String, Failure> {
    match header(response.headers(), "etag") {
        "" => Err(Failure::Malformed("it has no ETag".to_owned())),
        tag => Ok(tag.to_owned()),
    }
}

impl Bucket {
    pub(super) fn new(name: &str, client: Client, probe_key: String) -> Self {
        Self {
            name: name.to_owned(),
            client,
            buffers: Arc::new(Semaphore::new(BUFFERED_BYTES as usize)),
            lacks_if_none_match: AtomicBool::new(false),
            lacks_if_match: AtomicBool::new(false),
            wants_bare_tags: AtomicBool::new(false),
            is_versioned: AtomicBool::new(false),
            probe_key: Mutex::new(probe_key),
        }
    }

    /// Waits until this many bytes may be buffered.
    pub(super) fn reserve(&self, bytes: u64) -> OwnedSemaphorePermit {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(BUFFERED_BYTES);
        self.client
            .runtime
            .block_on(self.buffers.clone().acquire_many_owned(bytes))
            .expect("the semaphore is never closed")
    }

    pub(super) fn head(&self, key: &str) -> io::Result<Option<Object>> {
        let failure = match self.client.send(&Request::new(Method::HEAD, key)) {
            Ok(response) => {
                let object = Object::from_headers(response.headers());
                let no_size = || Failure::Malformed("it has no Content-Length".to_owned());
                return Ok(Some(object.ok_or_else(no_size)?));
            }
            Err(failure) => failure,
        };
        let status = failure.refusal().map(|refusal| refusal.status);
        if status == Some(StatusCode::NOT_FOUND) {
            return Ok(None);
        }
        // The response has no body, so only a GET reveals the cause.
        if status.is_some_and(|status| !status.is_server_error())
            && let Err(explained) = self.client.send(&Request::new(Method::GET, key))
            && explained.refusal().map(|refusal| refusal.status) == status
        {
            return Err(explained.into());
        }
        Err(failure.into())
    }

    /// Like [`Self::head`], but without the server's own directories.
    pub(super) fn object(&self, key: &str) -> io::Result<Option<Object>> {
        Ok(self.head(key)?.filter(|object| !object.is_server_directory))
    }

    /// Fails with `AlreadyExists` unless the key is as expected. Returns the object if a version is expected.
    pub(super) fn check(&self, key: &str, expected: Expected) -> io::Result<Option<Object>> {
        if expected == Expected::Anything {
            return Ok(None);
        }
        let object = self.object(key)?;
        if Expected::from(object.as_ref().map(|object| object.entry().version)) == expected {
            Ok(object)
        } else {
            Err(changed())
        }
    }

    /// Streams an object from `offset`. Fails unless it has `version`, if one is given.
    pub(super) fn get(
        &self,
        key: &str,
        version: Option<Version>,
        offset: u64,
    ) -> io::Result<Download<'_>> {
        self.get_until(key, version, offset, None)
    }

    /// Like [`Self::get`], but asks only for the bytes up to `last`. A server may send more.
    pub(super) fn get_until(
        &self,
        key: &str,
        version: Option<Version>,
        offset: u64,
        last: Option<u64>,
    ) -> io::Result<Download<'_>> {
        let mut download = Download {
            bucket: self,
            key: key.to_owned(),
            version,
            position: offset,
            last,
            unwanted: 0,
            stream: futures::stream::empty().boxed(),
            chunk: Bytes::new(),
        };
        download.open().map(|()| download)
    }

    /// Stores an object, and returns its version.
    pub(super) fn put(
        &self,
        key: &str,
        body: Bytes,
        metadata: Metadata,
        expected: Expected,
    ) -> io::Result<Version> {
        let check = || self.check(key, expected).map(drop);
        let mut request = upload_request(key, body);
        request.headers.extend(metadata.headers());
        request.precondition = Some(&check);
        let lacks_condition = match expected {
            Expected::Absent => &self.lacks_if_none_match,
            _ => &self.lacks_if_match,
        };
        if expected != Expected::Anything && !lacks_condition.load(Ordering::Relaxed) {
            let result = match expected {
                Expected::Absent => {
                    // Some servers ignore the header without an error.
                    check()?;
                    let conditional = request.clone().header("if-none-match", "*");
                    self.client.send(&conditional).map(Some)
                }
                _ => self.replace(&request, expected),
            };
            match result {
                Err(Failure::Refused(refusal)) if refusal.is_not_implemented() => {
                    lacks_condition.store(true, Ordering::Relaxed);
                }
                Err(failure) => return Err(failure.into()),
                Ok(Some(response)) => return Ok(metadata::version(&stored_tag(&response)?)),
                Ok(None) => self.confirm_broken_if_match()?,
            }
        }
        check()?;
        Ok(metadata::version(&stored_tag(
            &self.client.send(&request)?,
        )?))
    }

    /// Sends a PUT with `If-Match`, in whichever spelling the server accepts. Returns `None` if it refuses both.
    fn replace(
        &self,
        request: &Request<'_>,
        expected: Expected,
    ) -> Result<Option<HttpResponse>, Failure> {
        let current_tag = || {
            let object = self
                .check(request.key, expected)
                .map_err(Failure::Abandoned)?;
            Ok(object.map(|object| object.tag).unwrap_or_default())
        };
        let first = self.wants_bare_tags.load(Ordering::Relaxed);
        for is_bare in [first, !first] {
            // After a refusal, this tells a concurrent writer from the wrong spelling.
            let tag = current_tag()?;
            let (tag, quote) = (tag.trim_matches('"'), if is_bare { "" } else { "\"" });
            let conditional = request
                .clone()
                .header("if-match", &format!("{quote}{tag}{quote}"));
            match self.client.send(&conditional) {
                Err(Failure::Refused(refusal))
                    if refusal.status == StatusCode::PRECONDITION_FAILED
                        || is_bare == first && refusal.document.code == "InvalidArgument" => {}
                result => {
                    let response = result?;
                    self.wants_bare_tags.store(is_bare, Ordering::Relaxed);
                    return Ok(Some(response));
                }
            }
        }
        current_tag().map(|_| None)
    }

    /// Ceph RGW refuses every `If-Match` in a bucket with versioning. Any other server that refuses one may know of a
    /// newer version than its HEAD shows, so the condition is dropped only if it also fails on an object of our own.
    fn confirm_broken_if_match(&self) -> io::Result<()> {
        let key = self.probe_key.lock();
        if self.lacks_if_match.load(Ordering::Relaxed) {
            return Ok(());
        }
        let version = self.put(&key, Bytes::new(), Metadata::default(), Expected::Anything)?;
        let request = Request {
            precondition: Some(&|| Ok(())),
            ..upload_request(&key, Bytes::new())
        };
        if self
            .replace(&request, Expected::Version(version))?
            .is_some()
        {
            return Err(error(
                ErrorKind::Other,
                "the S3 server refuses to replace the object, although If-Match names its ETag",
            ));
        }
        self.lacks_if_match.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Copies an object of up to 5 GB to an unused key, inside the server.
    pub(super) fn copy(&self, from: &str, to: &str) -> io::Result<()> {
        let check = || self.check(to, Expected::Absent).map(drop);
        let source = format!("{}/{}", self.name, escape_key(from));
        let request = Request {
            is_slow: true,
            precondition: Some(&check),
            ..Request::new(Method::PUT, to).header("x-amz-copy-source", &source)
        };
        check()?;
        let CopyObjectResult {} = self.client.fetch(&request, Some("CopyObjectResult"))?;
        Ok(())
    }

    /// Deletes an object, unless it has another version than the given one. A missing object is no error.
    pub(super) fn delete(&self, key: &str, version: Option<Version>) -> io::Result<()> {
        let check = || match version {
            Some(version)
                if self
                    .object(key)?
                    .is_some_and(|it| it.entry().version != version) =>
            {
                Err(changed())
            }
            _ => Ok(()),
        };
        let request = Request {
            precondition: Some(&check),
            ..Request::new(Method::DELETE, key)
        };
        check()?;
        let response = if_exists(self.client.send(&request).map_err(io::Error::from))?;
        if response.is_some_and(|it| header(it.headers(), "x-amz-delete-marker") == "true") {
            self.is_versioned.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The content of one version of an object, as it arrives. It continues after a broken connection.
pub(super) struct Download<'a> {
    bucket: &'a Bucket,
    key: String,
    version: Option<Version>,
    /// The offset after `chunk`.
    position: u64,
    /// The last byte to request, unless that is the end of the object.
    last: Option<u64>,
    /// The bytes before `position` that are still to come, from a server that ignores `Range`.
    unwanted: usize,
    stream: BoxStream<'static, Result<Bytes, HttpError>>,
    chunk: Bytes,
}

impl Download<'_> {
    fn open(&mut self) -> io::Result<()> {
        let mut request = Request::new(Method::GET, &self.key);
        if self.position > 0 || self.last.is_some() {
            let last = self.last.map(|it| it.to_string()).unwrap_or_default();
            request = request.header("range", &format!("bytes={}-{last}", self.position));
        }
        let response = self.bucket.client.send(&request)?;
        let found = metadata::version(header(response.headers(), "etag"));
        if *self.version.get_or_insert(found) != found {
            return Err(error(
                ErrorKind::StaleNetworkFileHandle,
                "the object changed during the transfer",
            ));
        }
        self.unwanted = match response.status() {
            StatusCode::PARTIAL_CONTENT => 0,
            _ => usize::try_from(self.position).map_err(io::Error::other)?,
        };
        self.stream = response.into_body().bytes_stream().fuse().boxed();
        Ok(())
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut reopens = 0;
        while self.chunk.is_empty() {
            match self.bucket.client.runtime.block_on(self.stream.try_next()) {
                Ok(None) => return Ok(0),
                Ok(Some(mut chunk)) => {
                    self.unwanted -= chunk.split_to(self.unwanted.min(chunk.len())).len();
                    self.position += chunk.len() as u64;
                    self.chunk = chunk;
                }
                Err(cause) if reopens == MAX_REOPENS => {
                    return Err(Failure::unreachable(cause).into());
                }
                Err(_) => {
                    reopens += 1;
                    self.open()?;
                }
            }
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

//! Blocking access to the objects of one bucket.

use std::{
    error::Error as _,
    io::{self, ErrorKind, Read},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use bytes::{Buf, Bytes};
use futures::{TryStreamExt, stream::BoxStream};
use object_store::{
    Attributes, ClientOptions, Error, GetOptions, GetRange, GetResult, ObjectStore, ObjectStoreExt,
    PutMode, PutOptions, PutPayload, PutResult, RetryConfig, aws::AmazonS3Builder,
    client::HttpError, multipart::MultipartStore, path::Path,
};
use tokio::{
    runtime::Runtime,
    sync::{OwnedSemaphorePermit, Semaphore},
};
use url::{Host, Url};

use crate::{
    Settings,
    support::{self, error, if_exists},
};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The HTTP client counts the time to send a body towards its timeout, so large ones get a client of their own.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);
const SMALL_BODY_BYTES: usize = 64 << 10;
/// The content that all uploads together hold in memory.
const BUFFERED_BYTES: u32 = 32 << 20;

pub(super) trait Store: ObjectStore + MultipartStore {}

impl<T: ObjectStore + MultipartStore> Store for T {}

pub(super) struct Bucket {
    pub store: Arc<dyn Store>,
    /// The same store, with [`UPLOAD_TIMEOUT`].
    pub bulk: Arc<dyn Store>,
    buffers: Arc<Semaphore>,
    lacks_conditions: AtomicBool,
    pub runtime: Runtime,
}

fn parse_endpoint(endpoint: &str) -> anyhow::Result<Url> {
    Url::parse(endpoint)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && url.password().is_none())
        .context("invalid S3 endpoint; write https://HOST[:PORT] or http://HOST[:PORT]")
}

fn is_loopback(url: &Url) -> bool {
    url.host().is_some_and(|host| match host {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.is_loopback(),
    })
}

impl Bucket {
    pub(super) fn configure(name: &str, settings: &Settings) -> anyhow::Result<Self> {
        // Without both keys, the library would ask the instance metadata service.
        let keys = settings
            .s3_access_key
            .as_deref()
            .zip(settings.s3_secret_key.as_deref());
        let (key, secret) =
            keys.context("no S3 credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")?;
        let (region, token) = (
            settings.s3_region.as_deref().unwrap_or("us-east-1"),
            settings.s3_session_token.as_deref(),
        );
        let is_label = |text: &str| {
            text.bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
        };
        ensure!(
            is_label(name) && is_label(region),
            "invalid S3 bucket {name:?} or region {region:?}"
        );
        ensure!(
            ![key, secret, token.unwrap_or_default()]
                .concat()
                .contains(char::is_control),
            "the S3 credentials contain a line break or another control character"
        );
        let retry = RetryConfig {
            max_retries: 4,
            retry_timeout: RESPONSE_TIMEOUT,
            ..RetryConfig::default()
        };
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(name)
            .with_region(region)
            .with_retry(retry);
        builder = builder
            .with_access_key_id(key)
            .with_secret_access_key(secret)
            .with_disable_bulk_delete(true);
        if let Some(token) = token {
            builder = builder.with_token(token);
        }
        let mut options = ClientOptions::new()
            .with_timeout_disabled()
            .with_connect_timeout(RESPONSE_TIMEOUT / 2);
        let endpoint = settings
            .s3_endpoint
            .as_deref()
            .map(parse_endpoint)
            .transpose()?;
        #[cfg(test)]
        ensure!(
            endpoint.as_ref().is_some_and(is_loopback),
            "tests need an S3 endpoint on loopback"
        );
        if let Some(url) = endpoint {
            if is_loopback(&url) {
                // Only an explicit proxy turns off the environment's, which cannot reach this machine's loopback.
                options = options
                    .with_proxy_url(url.as_str())
                    .with_proxy_excludes("localhost,127.0.0.0/8,::1");
            }
            let plain = url.scheme() == "http";
            options = options
                .with_allow_http(plain)
                .with_no_system_certificates(plain);
            builder = builder.with_endpoint(url.as_str().trim_end_matches('/'));
        }
        // This fails only if a provider is already installed.
        #[expect(deprecated, reason = "ring is the only provider in this build")]
        let provider = rustls::crypto::ring::default_provider();
        drop(provider.install_default());
        let build = |timeout| {
            builder
                .clone()
                .with_client_options(options.clone().with_read_timeout(timeout))
                .build()
        };
        Ok(Self::new(
            Arc::new(build(RESPONSE_TIMEOUT)?),
            Arc::new(build(UPLOAD_TIMEOUT)?),
        )?)
    }

    pub(super) fn new(store: Arc<dyn Store>, bulk: Arc<dyn Store>) -> io::Result<Self> {
        let buffers = Arc::new(Semaphore::new(BUFFERED_BYTES as usize));
        Ok(Self {
            store,
            bulk,
            buffers,
            lacks_conditions: AtomicBool::new(false),
            runtime: support::runtime()?,
        })
    }

    pub(super) fn call<T>(&self, request: impl Future<Output = Result<T, Error>>) -> io::Result<T> {
        self.runtime.block_on(request).map_err(|cause| {
            let chain = || std::iter::successors(cause.source(), |&cause| cause.source());
            match &cause {
                Error::NotFound { .. } => error(ErrorKind::NotFound, &cause),
                Error::AlreadyExists { .. } | Error::Precondition { .. } => error(ErrorKind::AlreadyExists, "the object changed during the transfer"),
                Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => {
                    error(ErrorKind::PermissionDenied, "the S3 server denied access; check the keys, the region and the bucket's policy")
                }
                _ if chain().any(|cause| cause.is::<HttpError>()) => {
                    error(ErrorKind::NotConnected, format!("cannot reach the S3 server: {}", chain().last().unwrap_or(&cause)))
                }
                _ => error(ErrorKind::Other, &cause),
            }
        })
    }

    /// Waits until this many bytes may be buffered.
    pub(super) fn reserve(&self, bytes: u64) -> OwnedSemaphorePermit {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(BUFFERED_BYTES);
        self.runtime
            .block_on(self.buffers.clone().acquire_many_owned(bytes))
            .expect("the semaphore is never closed")
    }

    pub(super) fn head(&self, key: &Path) -> io::Result<Option<GetResult>> {
        if_exists(self.call(self.store.get_opts(
            key,
            GetOptions {
                head: true,
                ..GetOptions::default()
            },
        )))
    }

    pub(super) fn get(&self, key: &Path, offset: u64) -> io::Result<GetResult> {
        let range = (offset > 0).then_some(GetRange::Offset(offset));
        self.call(self.store.get_opts(
            key,
            GetOptions {
                range,
                ..GetOptions::default()
            },
        ))
    }

    pub(super) fn reader(&self, object: GetResult) -> Body<'_> {
        Body {
            bucket: self,
            stream: object.into_stream(),
            chunk: Bytes::new(),
        }
    }

    pub(super) fn put(
        &self,
        key: &Path,
        payload: PutPayload,
        attributes: &Attributes,
        mode: PutMode,
    ) -> io::Result<PutResult> {
        let store = if payload.content_length() > SMALL_BODY_BYTES {
            &self.bulk
        } else {
            &self.store
        };
        let put = |mode| {
            self.call(store.put_opts(
                key,
                payload.clone(),
                PutOptions {
                    mode,
                    attributes: attributes.clone(),
                    ..PutOptions::default()
                },
            ))
        };
        if !self.lacks_conditions.load(Ordering::Relaxed) {
            match put(mode.clone()) {
                Err(cause) if cause.to_string().contains("501 Not Implemented") => {
                    self.lacks_conditions.store(true, Ordering::Relaxed)
                }
                result => return result,
            }
        }
        if mode == PutMode::Create && self.head(key)?.is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        put(PutMode::Overwrite)
    }

    pub(super) fn delete(&self, key: &Path) -> io::Result<()> {
        if_exists(self.call(self.store.delete(key))).map(drop)
    }
}

/// The content of an object, as it arrives.
pub(super) struct Body<'a> {
    bucket: &'a Bucket,
    stream: BoxStream<'static, Result<Bytes, Error>>,
    chunk: Bytes,
}

impl Read for Body<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.bucket.call(self.stream.try_next())? else {
                self.stream = Box::pin(futures::stream::empty());
                return Ok(0);
            };
            self.chunk = chunk;
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

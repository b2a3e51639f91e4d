//! Where a bucket is: the server, and the URLs under which it may know the bucket.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, ensure};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use url::{Host, Url};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Where a request names its bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Addressing {
    /// `https://HOST/BUCKET/KEY`
    Path,
    /// `https://BUCKET.HOST/KEY`
    Virtual,
}

impl Addressing {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text {
            "path" => Some(Self::Path),
            "virtual" => Some(Self::Virtual),
            _ => None,
        }
    }
}

pub(super) struct Endpoint {
    url: Url,
    bucket: String,
}

impl Endpoint {
    /// Without a URL, the server is AWS.
    pub(super) fn new(url: Option<&str>, bucket: &str, region: &str) -> anyhow::Result<Self> {
        let is_label = |text: &str| {
            text.bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
        };
        ensure!(
            is_label(bucket) && is_label(region),
            "invalid S3 bucket {bucket:?} or region {region:?}"
        );
        let url = Url::parse(url.unwrap_or(&format!("https://s3.{region}.amazonaws.com")))
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https") && url.password().is_none())
            .context("invalid S3 endpoint; write https://HOST[:PORT] or http://HOST[:PORT]")?;
        let endpoint = Self {
            url,
            bucket: bucket.to_owned(),
        };
        #[cfg(test)]
        ensure!(
            endpoint.is_loopback(),
            "tests need an S3 endpoint on loopback"
        );
        Ok(endpoint)
    }

    fn is_loopback(&self) -> bool {
        self.url.host().is_some_and(|host| match host {
            Host::Domain(name) => name == "localhost" || name.ends_with(".localhost"),
            Host::Ipv4(address) => address.is_loopback(),
            Host::Ipv6(address) => address.is_loopback(),
        })
    }

    /// The bucket's possible URLs, without a final slash, in the order in which to try them.
    pub(super) fn bucket_urls(
        &self,
        only: Option<Addressing>,
    ) -> anyhow::Result<Vec<(Addressing, String)>> {
        let plain = |url: &Url| url.as_str().trim_end_matches('/').to_owned();
        let mut urls = vec![(
            Addressing::Path,
            format!("{}/{}", plain(&self.url), self.bucket),
        )];
        if let Some(domain) = self.url.domain() {
            // Providers often show an endpoint that includes the bucket.
            if domain.starts_with(&format!("{}.", self.bucket)) {
                urls.insert(0, (Addressing::Virtual, plain(&self.url)));
            }
            let mut url = self.url.clone();
            if url
                .set_host(Some(&format!("{}.{domain}", self.bucket)))
                .is_ok()
            {
                urls.push((Addressing::Virtual, plain(&url)));
            }
        }
        urls.retain(|(addressing, _)| only.is_none_or(|only| only == *addressing));
        ensure!(
            !urls.is_empty(),
            "addressing=virtual needs an S3 endpoint with a host name"
        );
        Ok(urls)
    }

    /// A client that waits up to `timeout` for a response, and for each piece of its body.
    pub(super) fn http_client(&self, timeout: Duration) -> reqwest::Result<reqwest::Client> {
        // This fails only if a provider is already installed.
        #[expect(deprecated, reason = "ring is the only provider in this build")]
        let provider = rustls::crypto::ring::default_provider();
        drop(provider.install_default());
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("polyfs/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            .dns_resolver(Resolver)
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(timeout);
        builder = match self.url.scheme() {
            "http" => builder.tls_certs_only([]),
            _ => builder.https_only(true),
        };
        if self.is_loopback() {
            // A proxy cannot reach this machine's loopback, and not every resolver knows the names below `localhost`.
            let addresses: [SocketAddr; 2] = [
                (Ipv4Addr::LOCALHOST, 0).into(),
                (Ipv6Addr::LOCALHOST, 0).into(),
            ];
            builder = builder.no_proxy();
            if let Some(domain) = self.url.domain() {
                builder =
                    builder.resolve_to_addrs(&format!("{}.{domain}", self.bucket), &addresses);
                if domain != "localhost" {
                    builder = builder.resolve_to_addrs(domain, &addresses);
                }
            }
        }
        builder.build()
    }
}

/// The default resolver panics if it cannot start a thread.
struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let address = format!("{}:0", name.as_str());
        Box::pin(async move {
            let found: Addrs = Box::new(polyfs_threads::lookup_host(&address).await?);
            Ok(found)
        })
    }
}

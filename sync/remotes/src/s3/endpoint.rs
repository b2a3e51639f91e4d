//! Where a bucket is: the server, and the URLs under which it may know the bucket.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, ensure};
use url::Url;

use crate::http;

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
            http::is_loopback(&endpoint.url),
            "tests need an S3 endpoint on loopback"
        );
        Ok(endpoint)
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
        let mut builder = http::client_builder(&self.url).read_timeout(timeout);
        if http::is_loopback(&self.url) {
            // Not every resolver knows the names below `localhost`.
            let addresses: [SocketAddr; 2] = [
                (Ipv4Addr::LOCALHOST, 0).into(),
                (Ipv6Addr::LOCALHOST, 0).into(),
            ];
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

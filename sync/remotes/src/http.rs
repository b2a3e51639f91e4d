//! The HTTP client that S3 targets and the webhook share.

use std::time::Duration;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use url::{Host, Url};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings of a client for the server of `url`.
pub fn client_builder(url: &Url) -> reqwest::ClientBuilder {
    // This fails only if a provider is already installed.
    #[expect(deprecated, reason = "ring is the only provider in this build")]
    let provider = rustls::crypto::ring::default_provider();
    drop(provider.install_default());
    let builder = reqwest::Client::builder()
        .user_agent(concat!("polyfs/", env!("CARGO_PKG_VERSION")))
        .http1_only()
        .dns_resolver(Resolver)
        .connect_timeout(CONNECT_TIMEOUT);
    let builder = match url.scheme() {
        "http" => builder.tls_certs_only([]),
        _ => builder.https_only(true),
    };
    // A proxy cannot reach this machine's loopback.
    match is_loopback(url) {
        true => builder.no_proxy(),
        false => builder,
    }
}

pub(crate) fn is_loopback(url: &Url) -> bool {
    url.host().is_some_and(|host| match host {
        Host::Domain(name) => name == "localhost" || name.ends_with(".localhost"),
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.is_loopback(),
    })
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

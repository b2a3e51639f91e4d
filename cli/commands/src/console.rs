//! `polyfs console`: issues and checks login tokens. The cluster stores nothing about them, so they need no quorum.

use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use polyfs_cli_support::output::{self, usage};
use polyfs_command_line::security_options::Console;
use polyfs_net::find::FindError;
use polyfs_runtime_tokio::Credentials;
use serde_json::json;

use crate::terminal::outcome;
use crate::{cluster, credentials};

const PREFIX: &str = "polyfs-login-";
/// How long the cluster gets to reject a wrong secret.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const LINK_LIFETIME: Duration = Duration::from_secs(12 * 60 * 60);

pub(crate) fn run(options: &Console) -> anyhow::Result<()> {
    if options.valid_for < Duration::from_secs(1) {
        return Err(usage("--valid-for must be at least 1s"));
    }
    let url = options.http.as_deref().map(url);
    let place = url.as_deref().unwrap_or("the --http address of any node");
    let reach = cluster::reach(&options.common.cluster);
    let Some(secret) = Credentials::installed() else {
        cluster::block_on(async { Ok(reach.await.map(drop)?) })?;
        let text = format!("open {place}. The cluster has no secret, so it asks for no token");
        return outcome::print(
            &options.common,
            &json!({ "token": null, "expires": null, "url": url }),
            &text,
        );
    };
    cluster::block_on(async {
        match tokio::time::timeout(CHECK_TIMEOUT, reach).await {
            Ok(Err(denied @ FindError::Denied { .. })) => Err(denied.into()),
            _ => Ok(()),
        }
    })?;
    let expires = Timestamp::now().checked_add(options.valid_for)?;
    let token = issue(&secret, expires).context("a login token needs --secret-file")?;
    let link = url.as_ref().map(|url| format!("{url}#token={token}"));
    let expires = format!("{expires:.0}");
    if options.common.json {
        return credentials::print_private(&format!(
            "{:#}",
            json!({ "token": token, "expires": expires, "url": link })
        ));
    }
    credentials::print_private(&token)?;
    // A redirected token must not also reach a log.
    output::notice(&match link.filter(|_| std::io::stdout().is_terminal()) {
        Some(link) => format!("valid until {expires}; to log in, open {link}"),
        None => format!("valid until {expires}; open {place} and paste the token"),
    });
    Ok(())
}

/// The console's URL, with this machine's name for a wildcard address.
pub(crate) fn url(address: &str) -> String {
    match (address.parse::<SocketAddr>(), nix::unistd::gethostname()) {
        (Ok(any), Ok(host)) if any.ip().is_unspecified() => {
            format!("http://{}:{}/", host.display(), any.port())
        }
        _ => format!("http://{address}/"),
    }
}

/// Prints a link that logs in to the console at `address`, if this process has a secret.
pub(crate) fn print_link(address: &str) -> anyhow::Result<()> {
    let expires = Timestamp::now().checked_add(LINK_LIFETIME)?;
    match Credentials::installed().and_then(|secret| issue(&secret, expires)) {
        Some(token) => credentials::notice_private(&format!(
            "to log in, open {}#token={token} before {expires:.0}; `polyfs console` prints further tokens",
            url(address)
        )),
        None => Ok(()),
    }
}

fn issue(secret: &Credentials, expires: Timestamp) -> Option<String> {
    let login = secret.issue_login(expires.as_second().try_into().ok()?)?;
    Some(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(login)))
}

/// Whether `token` was issued with `secret` and has not expired.
pub(crate) fn is_valid(secret: &Credentials, token: &str, now: Timestamp) -> bool {
    let login = token
        .strip_prefix(PREFIX)
        .and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
    let expires = login.and_then(|login| secret.login_expiry(&login));
    expires.is_some_and(|expires| i128::from(now.as_second()) < i128::from(expires))
}

#[cfg(test)]
mod tests {
    use polyfs_runtime_tokio::new_secret;

    use super::*;

    fn secret(text: &str) -> Credentials {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        Credentials::from_secret_file(&file).unwrap()
    }

    #[test]
    fn a_token_works_until_it_expires_is_altered_or_its_secret_is_dropped() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let (old, new) = (new_secret(), new_secret());
        let token = issue(&secret(&old), at(100)).unwrap();
        let both = secret(&format!("{}\n{}", *new, *old));
        assert!(is_valid(&both, &token, at(99)));
        assert!(!is_valid(&both, &token, at(100)));
        assert!(!is_valid(&secret(&new), &token, at(99)));
        for index in 0..token.len() {
            let mut altered = token.clone();
            altered.replace_range(
                index..=index,
                if token[index..].starts_with('B') {
                    "C"
                } else {
                    "B"
                },
            );
            assert!(!is_valid(&both, &altered, at(0)), "{altered}");
            assert!(!is_valid(&both, &token[..index], at(0)));
        }
    }
}

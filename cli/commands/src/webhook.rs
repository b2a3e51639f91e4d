//! The setting `webhook`, a URL that the cluster posts its problems to (docs/design/protocol.md#problems-and-the-webhook).
//!
//! The URL is a secret, so no output or error contains any part of it.

pub(crate) mod notifier;
mod post;
mod tracker;

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use polyfs_access::status::operate;
use polyfs_access::webhook::is_supported;
use polyfs_cli_support::output::usage;
use polyfs_command_line::CommonOptions;
use polyfs_master::operator::{Answer, Request};
use polyfs_master::settings::{OFF, ON, SettingLine, WEBHOOK};
use polyfs_schema::level::Level;
use polyfs_schema::webhook::{URL_BYTES_MAX, Webhook, WebhookChange, WebhookRequest, WebhookUrl};
use reqwest::Url;
use serde_json::json;

use crate::cluster::admin::{NO_MASTER, OTHER_ANSWER};
use crate::cluster::{self, ClusterAccess};
use crate::terminal::outcome::{print, report};

/// Covers the longest pause of the notifier, a post that times out, and a failover.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const TEST_POLL: Duration = Duration::from_millis(250);

/// `polyfs settings set webhook VALUE`.
pub(crate) fn set(options: &CommonOptions, value: &str) -> anyhow::Result<()> {
    let url = match value {
        "-" => parse(
            &std::io::stdin()
                .lines()
                .next()
                .transpose()?
                .unwrap_or_default(),
        ),
        _ => parse(value),
    };
    let url = url.map_err(|cause| usage(format!("invalid value for webhook: {cause}")))?;
    let done = match url {
        Some(_) => "webhook is on; `polyfs settings test webhook` posts a test",
        None => "webhook is off",
    };
    cluster::block_on(async {
        let access = connect(options).await?;
        send(&access, WebhookRequest::Change(WebhookChange::SetUrl(url))).await
    })?;
    print(
        options,
        &json!({ "done": true, "losses": [], "codes": [] }),
        done,
    )
}

fn parse(text: &str) -> Result<Option<WebhookUrl>, String> {
    if text.trim().eq_ignore_ascii_case(OFF) {
        return Ok(None);
    }
    let url = Url::parse(text.trim())
        .ok()
        .filter(|it| matches!(it.scheme(), "http" | "https"));
    match String::from(url.ok_or("write a URL that begins with https:// or http://, or off")?) {
        url if url.len() > URL_BYTES_MAX => Err(format!("it is longer than {URL_BYTES_MAX} bytes")),
        url => Ok(Some(WebhookUrl(url))),
    }
}

/// Its line in `polyfs settings get`.
pub(crate) fn setting(options: &CommonOptions) -> anyhow::Result<SettingLine> {
    let is_on = cluster::block_on(async {
        let access = connect(options).await?;
        Ok(is_supported(&access) && send(&access, WebhookRequest::Read).await?.url.is_some())
    })?;
    Ok(SettingLine {
        name: WEBHOOK.into(),
        value: if is_on { ON } else { OFF }.into(),
        default: OFF.into(),
        help: "the URL that problems are posted to; it is a secret, and is shown as on".into(),
    })
}

/// `polyfs settings test webhook`. The master posts, so that its network and certificates are tested.
pub(crate) fn test(options: &CommonOptions) -> anyhow::Result<()> {
    let result = cluster::block_on(async {
        let access = connect(options).await?;
        let before = send(&access, WebhookRequest::Read).await?;
        ensure!(
            before.url.is_some(),
            "the webhook is off; run `polyfs settings set webhook URL` first"
        );
        let (number, started) = (before.test_requested.saturating_add(1), Instant::now());
        let mut record = send(&access, WebhookRequest::Change(WebhookChange::Test(number))).await?;
        while record.test_attempted < number {
            ensure!(
                started.elapsed() < TEST_TIMEOUT,
                "the master has not posted the test in time; run `polyfs status` for the cause"
            );
            tokio::time::sleep(TEST_POLL).await;
            record = send(&access, WebhookRequest::Read).await?;
        }
        ensure!(
            record.generation == before.generation,
            "the webhook was changed during the test; run it again"
        );
        match record.error {
            Some(error) => bail!("the master cannot post to the webhook: {error}"),
            None => Ok((
                json!({ "done": true }),
                "the webhook has accepted the test".into(),
            )),
        }
    });
    report(options, result)
}

async fn connect(options: &CommonOptions) -> anyhow::Result<ClusterAccess> {
    let access = cluster::reach(&options.cluster).await?;
    access.await_level().await;
    Ok(access)
}

async fn send(access: &ClusterAccess, request: WebhookRequest) -> anyhow::Result<Webhook> {
    ensure!(
        is_supported(access),
        "the webhook needs feature level {}; `polyfs status` names what holds the level back",
        Level::WEBHOOK
    );
    match operate(access, &Request::Webhook(request))
        .await
        .context(NO_MASTER)?
    {
        Answer::Webhook(_, record) => Ok(*record),
        _ => bail!(OTHER_ANSWER),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_url_is_not_repeated() {
        assert_eq!(parse("Off\n"), Ok(None));
        assert!(parse("https://user:hidden@host/hidden").unwrap().is_some());
        let long = format!("https://host/{}", "hidden".repeat(400));
        for text in [
            "",
            "on",
            "host/hidden",
            "file:///hidden",
            "https://host:hidden",
            &long,
        ] {
            assert!(!parse(text).unwrap_err().contains("hidden"), "{text}");
        }
    }
}

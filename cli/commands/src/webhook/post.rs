//! Formats and sends a post. One request suits Slack, which shows `text`, and ntfy, whose headers select `title` and `message`.

use std::error::Error;
use std::time::Duration;

use polyfs_schema::escape::escaped;
use polyfs_schema::ids::ClusterId;
use polyfs_schema::webhook::{Notice, WebhookUrl};
use reqwest::Url;
use serde_json::{Value, json};

use super::tracker::{Batch, Entry};

const TIMEOUT: Duration = Duration::from_secs(15);
/// A full batch of such texts fits into a message.
const TEXT_BYTES_MAX: usize = 300;
/// The limit of ntfy is 4,096, and Slack advises 4,000.
const MESSAGE_BYTES_MAX: usize = 3900;

/// A text on one line, of bounded length.
pub(super) fn clip(text: &str) -> String {
    let text = escaped(text).to_string();
    match text.len() > TEXT_BYTES_MAX {
        true => format!(
            "{}...",
            &text[..text.floor_char_boundary(TEXT_BYTES_MAX - 3)]
        ),
        false => text,
    }
}

pub(super) struct Message {
    body: Value,
    has_error: bool,
}

impl Message {
    /// Without changes, it is a test or shows that the webhook works again.
    pub(super) fn new(cluster: ClusterId, batch: &Batch, is_test: bool) -> Self {
        let has_error = batch.began.iter().any(|it| it.notice.is_error);
        let (kind, note) = match (batch.began.is_empty(), batch.ended.is_empty()) {
            _ if is_test => (
                "test",
                Some("This is a test. Problems will be posted here."),
            ),
            (false, _) if has_error => ("error", None),
            (false, _) => ("warning", None),
            (true, false) => ("resolved", None),
            (true, true) => ("resolved", Some("The webhook works again.")),
        };
        let render = |has_fixes: bool| {
            let began = batch.began.iter().map(
                |Entry {
                     notice,
                     fix,
                     command,
                 }| {
                    let line = format!("{}: {}", severity(notice), notice.message);
                    match has_fixes {
                        true => format!("{line}\n  {}\n  $ {}", escaped(fix), escaped(command)),
                        false => line,
                    }
                },
            );
            let ended = batch
                .ended
                .iter()
                .map(|it| format!("resolved: {}", it.message));
            Vec::from_iter(note.map(String::from).into_iter().chain(began).chain(ended)).join("\n")
        };
        let message = Some(render(true)).filter(|it| it.len() <= MESSAGE_BYTES_MAX);
        let message = message.unwrap_or_else(|| render(false));
        let title = format!("PolyFS {:.8}: {kind}", cluster.to_string());
        let began = batch.began.iter().map(|it| row("began", &it.notice));
        let ended = batch.ended.iter().map(|it| row("ended", it));
        // Slack takes these three for markup, with which a name could mention a whole channel.
        let text = format!("{title}\n{message}").replace('&', "&amp;");
        let body = json!({
            "text": text.replace('<', "&lt;").replace('>', "&gt;"),
            "mrkdwn": false,
            "title": title,
            "message": message,
            "cluster_id": cluster.to_string(),
            "problems": Value::from_iter(began.chain(ended)),
        });
        Self { body, has_error }
    }
}

const fn severity(notice: &Notice) -> &'static str {
    if notice.is_error { "error" } else { "warning" }
}

fn row(state: &str, it: &Notice) -> Value {
    json!({ "state": state, "code": it.code, "severity": severity(it), "subject": it.subject, "message": it.message })
}

/// Uses a thread of its own, because loading the certificates would delay the node's. The error has no part of the URL.
pub(super) async fn send(url: WebhookUrl, message: Message) -> Result<(), String> {
    let url = Url::parse(&url.0).map_err(|_| "its URL is invalid")?;
    let work = move || {
        let executor = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let executor = executor.map_err(|error| error.to_string())?;
        executor.block_on(request(&url, message))
    };
    polyfs_threads::unblock(work)
        .await
        .map_err(|error| error.to_string())?
}

async fn request(url: &Url, message: Message) -> Result<(), String> {
    let failure = |error| cause(url, &reqwest::Error::without_url(error));
    // After a redirect, a GET without the message would pass for a success.
    let client =
        polyfs_remotes::http::client_builder(url).redirect(reqwest::redirect::Policy::none());
    let request = (client.timeout(TIMEOUT).build().map_err(failure)?)
        .post(url.clone())
        .header("Content-Type", "application/json")
        .header("X-Template", "yes")
        .header("X-Title", "{{.title}}")
        .header("X-Message", "{{.message}}")
        .header("X-Priority", if message.has_error { "4" } else { "3" })
        .body(message.body.to_string());
    match request.send().await.map_err(failure)?.status() {
        status if status.is_success() => Ok(()),
        // The response's body may repeat the URL.
        status => Err(format!("its server responded with {status}")),
    }
}

/// The innermost error. That of a certificate names the host.
fn cause(url: &Url, error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |it| (*it).source());
    let text = chain.last().unwrap_or(error).to_string();
    clip(
        &url.host_str()
            .map_or(text.clone(), |host| text.replace(host, "its host")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_batch_fits_the_limits_and_names_are_no_markup() {
        let mut entry = Entry::default();
        entry.notice.message = clip(&format!("<!channel> a&b\n{}", "é".repeat(999)));
        entry.fix = "x".repeat(500);
        let batch = Batch {
            began: vec![entry; 12],
            ended: Vec::new(),
        };
        let body = Message::new(ClusterId(1), &batch, true).body;
        let (text, message) = (
            body["text"].as_str().unwrap(),
            body["message"].as_str().unwrap(),
        );
        assert!(
            message.len() <= MESSAGE_BYTES_MAX && message.lines().count() == 13,
            "{message}"
        );
        assert!(
            message.contains("<!channel> a&b") && text.contains("&lt;!channel&gt; a&amp;b"),
            "{text}"
        );
    }
}
